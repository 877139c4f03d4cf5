//! Links `towline-guest-agent-static` statically, because a guest has no dynamic loader.
//!
//! `-C target-feature=+crt-static` would apply to every binary, and `cargo install` does not read
//! flags from the repository. Only the link step differs, so this script passes `-static-pie` for
//! that one binary, and linker scripts that replace each shared C library by its archive.

use std::error::Error;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

const BINARY: &str = "towline-guest-agent-static";

/// The shared libraries that the standard library links, and the archives that replace each.
const LIBRARIES: [(&str, &str); 7] = [
    ("c", "libc.a libgcc_eh.a libgcc.a"),
    ("gcc_s", "libgcc_eh.a libgcc.a"),
    ("m", "libm.a"),
    ("dl", "libdl.a"),
    ("rt", "librt.a"),
    ("util", "libutil.a"),
    ("pthread", "libpthread.a"),
];

fn main() -> Result<(), Box<dyn Error>> {
    let mut cargo = io::stdout().lock();
    writeln!(cargo, "cargo::rerun-if-changed=build.rs")?;
    if let Some(problem) = missing_requirement(&env::var("TARGET")?) {
        return Ok(writeln!(cargo, "cargo::error={problem}")?);
    }
    let scripts = PathBuf::from(env::var("OUT_DIR")?);
    for (library, archives) in LIBRARIES {
        fs::write(scripts.join(format!("lib{library}.so")), format!("GROUP({archives})\n"))?;
    }
    writeln!(cargo, "cargo::rustc-link-arg-bin={BINARY}=-L{}", scripts.display())?;
    writeln!(cargo, "cargo::rustc-link-arg-bin={BINARY}=-static-pie")?;
    Ok(())
}

/// Returns the reason why this machine cannot build the guest agent, if there is one.
fn missing_requirement(target: &str) -> Option<String> {
    if target != "x86_64-unknown-linux-gnu" {
        return Some(format!(
            "Towline's servers run only on x86-64 Linux with glibc, not on {target}: to install \
             `tow` alone, name the package `towline-client` instead of `towline`"
        ));
    }
    let linker = env::var("RUSTC_LINKER").unwrap_or_else(|_| "cc".to_owned());
    let found = Command::new(linker).arg("-print-file-name=libc.a").output().ok()?;
    // The compiler prints the bare name of a file that it cannot find.
    let is_installed = Path::new(String::from_utf8_lossy(&found.stdout).trim()).is_absolute();
    (!is_installed).then(|| {
        "the guest agent needs the static C library: install libc6-dev (Debian, Ubuntu), \
         glibc-static (Fedora) or glibc (Arch)"
            .to_owned()
    })
}
