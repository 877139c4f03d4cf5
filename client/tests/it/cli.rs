//! Tests of the `tow` binary without a cluster: exit codes, output streams and messages. Tests that
//! need a cluster are in `tests/end-to-end`.

use std::path::Path;
use std::process::{Command, Output};

struct Home(tempfile::TempDir);

impl Home {
    fn new() -> Self {
        Self(tempfile::Builder::new().prefix("tow-").tempdir().expect("a folder"))
    }

    fn folder(&self, name: &str) -> std::path::PathBuf {
        let path = self.0.path().join(name);
        std::fs::create_dir_all(&path).expect("a folder");
        path
    }

    fn tow(&self, folder: &Path, args: &[&str]) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tow"));
        command.args(args).current_dir(folder).env_clear();
        command
            .env("PATH", std::env::var_os("PATH").expect("PATH"))
            .env("HOME", self.folder("home"));
        for name in ["XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_CACHE_HOME", "XDG_RUNTIME_DIR"] {
            command.env(name, self.folder(name));
        }
        command.output().expect("tow starts")
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
fn mistakes_in_policies_and_secrets_are_refused_before_a_cluster_starts() {
    let home = Home::new();
    let folder = home.folder("project");
    std::fs::write(folder.join("typo.toml"), "\u{feff}[egress]\r\nalow = []\r\n").unwrap();
    for (line, words) in [
        (
            "policy apply web typo.toml",
            "line 2, column 1: unknown key `alow`: did you mean `allow`",
        ),
        ("policy apply web /dev/zero", "larger than the limit of 256 KiB"),
        ("policy apply default typo.toml", "reserved"),
        ("policy ceiling set -", "standard input is empty"),
        ("policy check web", "a destination"),
        ("policy allow web https://a.example/", "without a scheme"),
        ("run --policy typo.toml true", "tow policy apply"),
        ("run --secret KEY=hunter2 true", "tow secret set"),
        ("secret set KEY hunter2 --host a.example", "cannot be an argument"),
        ("secret set KEY=hunter2 --host a.example", "cannot be an argument"),
        ("secret set KEY --host a.example --header Key:hunter2", "one `{}`"),
        ("secret set KEY --host *.example", "without a wildcard"),
    ] {
        let output = home.tow(&folder, &line.split(' ').collect::<Vec<_>>());
        let error = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{line}: {error}");
        assert!(error.contains(words) && !error.contains("hunter2"), "{line}: {error}");
    }
}

#[test]
fn exit_codes_without_a_cluster() {
    let home = Home::new();
    let folder = home.folder("project");
    let cases: [(&[&str], i32, &str); 12] = [
        (&[], 2, "Usage"),
        (&["no-such-verb"], 2, "there is no command `tow no-such-verb`"),
        (&["run", "--no-such-flag"], 2, "--no-such-flag"),
        (&["run", "--gpus", "1.5", "--", "true"], 2, "a share of one"),
        (&["run", "--memory", "lots", "--", "true"], 2, "not a size"),
        (&["run"], 2, "tow run -- CMD"),
        (&["exec", "web"], 2, "CMD"),
        (&["exec", "web", "--", "true"], 125, "tow up"),
        (&["attach", "web"], 125, "tow up"),
        (&["ls"], 1, "tow up"),
        (&["rm", "web"], 1, "tow up"),
        (&["--context", "work", "ls"], 1, "no context `work`"),
    ];
    for (args, code, words) in cases {
        let output = home.tow(&folder, args);
        let error = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{args:?}: {error}");
        assert!(error.contains(words), "{args:?}: {error}");
        assert!(output.stdout.is_empty(), "{args:?}: stdout is only for results");
        assert!(!error.contains('\x1b'), "no colour where there is no terminal");
    }
}

#[test]
fn invalid_project_folders_are_rejected_before_anything_starts() {
    let home = Home::new();
    for folder in [Path::new("/").to_owned(), home.folder("home")] {
        let output = home.tow(&folder, &["run", "--", "true"]);
        assert_eq!(output.status.code(), Some(2), "{}", text(&output.stderr));
        assert!(text(&output.stderr).contains("--no-sync"));
    }
    let folder = home.folder("project");
    std::fs::write(folder.join("towline.toml"), "imge = 'debian:12'\n").unwrap();
    let output = home.tow(&folder, &["run", "--", "true"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(text(&output.stderr).contains("did you mean `image`"), "{}", text(&output.stderr));
}

#[test]
fn results_go_to_stdout_and_json_names_its_schema() {
    let home = Home::new();
    let folder = home.folder("project");
    let version = home.tow(&folder, &["version", "--json"]);
    let object: serde_json::Value = serde_json::from_slice(&version.stdout).unwrap();
    assert_eq!(object["schema"], "towline.version/1");
    assert_eq!(object["tow"], env!("CARGO_PKG_VERSION"));

    let status = home.tow(&folder, &["status", "--json"]);
    assert_eq!(status.status.code(), Some(1), "no cluster is not ready");
    let object: serde_json::Value = serde_json::from_slice(&status.stdout).unwrap();
    assert_eq!(object["ready"], false);

    let script = home.tow(&folder, &["completions", "bash"]);
    assert!(script.status.success() && text(&script.stdout).contains("complete "));

    let doctor = home.tow(&folder, &["doctor", "--json"]);
    assert!(!doctor.stdout.is_empty());
    for line in text(&doctor.stdout).lines() {
        let object: serde_json::Value = serde_json::from_str(line).unwrap();
        assert_eq!(object["schema"], "towline.check/1");
        let done = object["grade"] == "ok" || object["todo"].is_string();
        assert!(done, "a failed check must suggest a fix: {line}");
    }
}

#[test]
fn help_equals_the_help_flag() {
    let home = Home::new();
    let folder = home.folder("project");
    for words in [&[][..], &["run"], &["image", "pull"]] {
        let help = home.tow(&folder, &[&["help"], words].concat());
        assert!(help.status.success(), "{}", text(&help.stderr));
        let flag = home.tow(&folder, &[words, &["--help"]].concat());
        assert_eq!(text(&help.stdout), text(&flag.stdout));
    }
    let unknown = home.tow(&folder, &["help", "imags"]);
    assert_eq!(unknown.status.code(), Some(2));
    assert!(text(&unknown.stderr).contains("did you mean `tow image"));
}

#[test]
fn files_in_utf16_are_read() {
    let home = Home::new();
    let folder = home.folder("project");
    let utf16 = |text: &str| -> Vec<u8> {
        format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect()
    };
    let config = home.folder("XDG_CONFIG_HOME/towline").join("config.toml");
    std::fs::write(config, utf16("current = 'büro'")).unwrap();
    let error = text(&home.tow(&folder, &["ls"]).stderr);
    assert!(error.contains("no context `büro`"), "{error}");
    std::fs::write(folder.join("towline.toml"), utf16("timeout = '30M'")).unwrap();
    let error = text(&home.tow(&folder, &["run", "true"]).stderr);
    assert!(error.contains("timeout: `30M` is ambiguous"), "{error}");
}

#[test]
fn down_without_a_cluster_is_not_an_error() {
    let home = Home::new();
    let output = home.tow(&home.folder("project"), &["down"]);
    assert!(output.status.success());
    assert!(text(&output.stdout).contains("down already"));
}

#[test]
fn oversized_and_junk_files_are_refused_in_a_few_lines() {
    let home = Home::new();
    let folder = home.folder("project");
    let project = folder.join("towline.toml");
    let env_file = folder.join("variables");
    let config = home.folder("XDG_CONFIG_HOME/towline").join("config.toml");
    // If a file is accepted, the unknown context ends the command.
    let run = ["--context", "none", "run", "--env-file", "variables", "--", "true"];
    let long = "x".repeat(200_000);
    let cases = [
        (&project, "#".repeat(2 << 20), "limit of 1 MiB"),
        (&config, "#".repeat(2 << 20), "limit of 1 MiB"),
        (&env_file, "#".repeat(3 << 20), "limit of 2 MiB"),
        (&project, long.clone(), "line 1"),
        (&project, "? ".repeat(100_000), "line 1"),
        (&project, format!("{long} = 1"), "unknown key"),
        (&project, format!("shape.cpus = '{long}'"), "line 1"),
        (&project, format!("shape.memory = '{long}'"), "shape.memory"),
        (&config, long.clone(), "line 1"),
        (&env_file, format!("={long}"), "line 1"),
        (&env_file, "\0".repeat(200_000), "NUL"),
    ];
    for (path, content, words) in cases {
        for other in [&project, &config, &env_file] {
            std::fs::write(other, "").unwrap();
        }
        std::fs::write(path, content).unwrap();
        let error = text(&home.tow(&folder, &run).stderr);
        assert!(error.len() < 1500, "{}: {} bytes for `{words}`", path.display(), error.len());
        assert!(error.contains(words), "{}: {error}", path.display());
    }
}
