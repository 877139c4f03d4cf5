//! The checks of Syft and Grype, which are optional. `tow doctor` shows them too.

use std::path::Path;

use towline_scanner::{Program, ScanError, Scanner, Settings};

use super::Check;

/// Checks the programs that a node with these settings and this cache would run.
pub async fn scanners(settings: &Settings, cache_dir: &Path) -> Vec<Check> {
    let state = match tempfile::tempdir() {
        Ok(state) => state,
        Err(error) => return vec![Check::note("syft", format!("not checked: {error}"), "")],
    };
    let scanner = Scanner::new(settings, state.path().to_owned(), cache_dir);

    let mut checks = Vec::new();
    for (program, without) in [
        (Program::Syft, "images get no SBOM and cannot be scanned"),
        (Program::Grype, "images cannot be scanned"),
    ] {
        let name = program.name();
        let advice = program.advice(cache_dir);
        checks.push(match scanner.find(program).await {
            Ok(installed) => {
                let text = format!("{} at `{}`", installed.version, installed.path.display());
                if installed.version == program.version() {
                    Check::ok(name, text)
                } else {
                    Check::note(name, text, format!("only {} is tested", program.version()))
                }
            }
            Err(ScanError::NotInstalled { .. }) => {
                Check::note(name, format!("not found: {without}"), advice)
            }
            Err(error @ ScanError::NoLandlock) => Check::note(name, without, error.to_string()),
            Err(error) => Check::note(name, error.to_string(), advice),
        });
    }
    checks
}
