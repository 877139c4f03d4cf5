//! The files through which shells, editors, package managers and coding agents run programs.
//!
//! All names in this module are folded.

/// Directories that are guarded recursively, at any depth.
const DIRECTORIES: &[&str] = &[
    ".vscode",
    ".idea",
    ".husky",
    ".devcontainer",
    ".zed",
    ".nvim",
    ".githooks",
    ".direnv",
    ".mise",
    ".helix",
    "conda-meta",
];

/// The directories of coding agents. Their settings, commands, skills and subagents can all name
/// programs or grant permissions, so everything in them is guarded except [`AGENT_WORKTREES`].
const AGENT_DIRECTORIES: &[&str] =
    &[".agents", ".claude", ".codex", ".copilot", ".cursor", ".gemini", ".opencode"];

/// The entry of an agent's directory that has its git worktrees, which are ordinary checkouts.
const AGENT_WORKTREES: &str = "worktrees";

/// Directories in which only some entries are guarded, with those entries.
const SHARED_DIRECTORIES: &[(&str, &[&str])] = &[
    (".config", &["fish", "mise", "mise.toml", "mise.local.toml", "opencode"]),
    // Copilot's project settings.
    (".github", &["agents", "copilot", "extensions", "hooks", "lsp.json", "mcp.json", "skills"]),
];

/// Files that are guarded at any depth.
const FILES: &[&str] = &[
    ".envrc",
    ".npmrc",
    ".yarnrc",
    ".yarnrc.yml",
    ".pnpmfile.cjs",
    ".gdbinit",
    ".lldbinit",
    ".exrc",
    ".vimrc",
    ".nvimrc",
    ".nvim.lua",
    ".dir-locals.el",
    ".bashrc",
    ".bash_profile",
    ".bash_login",
    ".bash_logout",
    ".bash_aliases",
    ".profile",
    ".zshrc",
    ".zshenv",
    ".zprofile",
    ".zlogin",
    ".zlogout",
    ".kshrc",
    ".mkshrc",
    ".cshrc",
    ".tcshrc",
    ".login",
    ".inputrc",
    ".tmux.conf",
    ".screenrc",
    ".gitconfig",
    // Mercurial clones and pushes the subrepositories that this lists.
    ".hgsub",
    // Hooks of git that are already installed read these.
    ".pre-commit-config.yaml",
    ".lefthook.yml",
    "lefthook.yml",
    "lefthook.yaml",
    "lefthook-local.yml",
    ".pypirc",
    ".netrc",
    ".devcontainer.json",
    ".mcp.json",
    "opencode.json",
    "opencode.jsonc",
    ".towignore",
    "towline.toml",
    // Selects the interpreter of a virtualenv, and marks a dependency directory.
    "pyvenv.cfg",
    // Next to a `HEAD`, this turns a directory into a repository with a config from elsewhere.
    "commondir",
];

/// Returns whether a path is guarded because it has the component `name`, followed by `child`.
pub(super) fn guards_subtree(name: &str, child: Option<&str>) -> bool {
    if DIRECTORIES.contains(&name) {
        return true;
    }

    let Some(child) = child else { return false };
    if AGENT_DIRECTORIES.contains(&name) {
        return child != AGENT_WORKTREES;
    }
    if name == ".cargo" {
        return child.starts_with("config");
    }
    SHARED_DIRECTORIES.iter().any(|(shared, entries)| *shared == name && entries.contains(&child))
}

/// Returns whether a path is guarded because of its last component.
pub(super) fn guards_file(name: &str) -> bool {
    // The user applies a policy file, and with it any edit of the sandbox's.
    let is_policy = name.ends_with(".policy.toml");
    // mise also reads `mise.local.toml` and `mise.ENVIRONMENT.toml` when a shell enters the folder.
    let is_of_mise = name.trim_start_matches('.').starts_with("mise.") && name.ends_with(".toml");

    FILES.contains(&name) || is_policy || is_of_mise
}

/// Returns whether a directory of this name is not guarded itself, but some of its entries are.
pub(super) fn has_guarded_entries(name: &str) -> bool {
    name == ".cargo"
        || AGENT_DIRECTORIES.contains(&name)
        || SHARED_DIRECTORIES.iter().any(|(shared, _)| *shared == name)
}
