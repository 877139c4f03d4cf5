//! The first command of a JavaScript project.

use serde_json::Value;

use super::toolchain::{Project, Toolchain};

/// The text of the failing test script that `npm init` and `pnpm init` write.
const PLACEHOLDER: &str = "no test specified";

struct Manager {
    name: &'static str,
    program: &'static str,
    files: &'static [&'static str],
    /// The command that runs it where only npm is installed.
    through_npm: &'static str,
}

const NPM: Manager = Manager {
    name: "npm",
    program: "npm",
    files: &["package-lock.json", "npm-shrinkwrap.json"],
    through_npm: "npm",
};

/// npm comes last, because its lock file is the one that appears by accident.
const MANAGERS: &[Manager] = &[
    Manager {
        name: "pnpm",
        program: "pnpm",
        files: &["pnpm-lock.yaml", "pnpm-workspace.yaml"],
        through_npm: "npx --yes pnpm",
    },
    Manager {
        name: "Yarn",
        program: "yarn",
        files: &["yarn.lock", ".yarnrc.yml"],
        // Only Corepack provides the versions after 1.
        through_npm: "npx --yes corepack yarn",
    },
    Manager {
        name: "Bun",
        program: "bun",
        files: &["bun.lock", "bun.lockb"],
        through_npm: "npx --yes bun",
    },
    Manager {
        name: "Deno",
        program: "deno",
        files: &["deno.lock", "deno.json", "deno.jsonc"],
        through_npm: "npx --yes deno",
    },
    NPM,
];

pub(super) fn toolchain(project: &Project<'_>) -> Option<Toolchain> {
    let manifest: Value = serde_json::from_str(&project.read("package.json")).unwrap_or_default();
    let declared = manifest["packageManager"].as_str().and_then(|text| text.split('@').next());
    let manager = (MANAGERS.iter().find(|manager| Some(manager.program) == declared))
        .or_else(|| MANAGERS.iter().find(|manager| project.has_any(manager.files)))
        .or_else(|| project.has_any(&["package.json"]).then_some(&NPM))?;
    let (program, tool) = if project.has_tool(manager.program) {
        (manager.program, manager.program)
    } else {
        (NPM.program, manager.through_npm)
    };
    let has_script = |name: &str| {
        manifest["scripts"][name].as_str().is_some_and(|script| !script.contains(PLACEHOLDER))
    };
    let script = match manager.program {
        "deno" if has_script("test") => Some("task test"),
        "deno" => Some("test --permit-no-files"),
        // `bun test` would ignore the script.
        "bun" if has_script("test") => Some("run test"),
        _ if has_script("test") => Some("test"),
        "pnpm" if project.has_any(&["pnpm-workspace.yaml"]) => Some("-r --if-present run test"),
        "npm" if !manifest["workspaces"].is_null() => Some("test --workspaces --if-present"),
        _ => has_script("build").then_some("run build"),
    };
    let is_installed =
        ["node_modules", ".pnp.cjs"].iter().any(|path| project.uploads(path, program));
    let install = (!is_installed || script.is_none()).then_some("install");
    let steps = install.into_iter().chain(script).map(|step| format!("{tool} {step}")).collect();
    Some(Toolchain { names: vec![manager.name], program, image: "node:lts", steps, memory: None })
}
