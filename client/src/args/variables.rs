//! The flags that set a command's environment variables.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use clap::Args;
use towline_sdk::small_file;
use towline_workspace::parse;
use towline_workspace::parse::env_files::{self, Syntax};

use crate::error::Failure;
use crate::output::{Printer, Style};

/// Maximum size of an env file, equal to the limit on a command's arguments and environment.
const ENV_FILE_MAX: u64 = towline_proto::limits::ARGV_ENV_MAX as u64;

/// Maximum number of warnings printed for one env file.
const WARNINGS_MAX: usize = 5;

/// Flags that describe one command's environment.
#[derive(Debug, Clone, Default, Args)]
pub struct EnvArgs {
    /// Set an environment variable; NAME alone passes the local value
    #[arg(short, long = "env", value_name = "NAME[=VALUE]")]
    pub env: Vec<OsString>,
    /// Read environment variables from a file, one per line; quotes are part of a value
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<PathBuf>,
    /// Read environment variables from a dotenv file, with quotes, comments and `${NAME}`
    #[arg(long, value_name = "FILE")]
    pub dotenv: Vec<PathBuf>,
}

impl EnvArgs {
    /// Returns the variables. Those from files come first, so that `--env` overrides them.
    /// Prints a warning for each line of a file that is probably misread.
    pub fn collect(&self) -> anyhow::Result<Vec<Vec<u8>>> {
        let mut variables = Vec::new();
        let docker = self.env_file.iter().map(|path| (path, Syntax::Docker));
        for (path, syntax) in docker.chain(self.dotenv.iter().map(|path| (path, Syntax::Dotenv))) {
            let text = small_file::read(path, ENV_FILE_MAX).map_err(|error| {
                Failure::usage(format!("could not read `{}`", path.display())).because(error)
            })?;
            let parsed = env_files::parse(&text, syntax, &local_variable)
                .map_err(|error| Failure::usage(format!("`{}`: {error}", path.display())))?;
            warn(path, &parsed.warnings);
            variables.extend(parsed.variables);
        }

        for text in &self.env {
            variables.extend(parse::env(text, local_variable).map_err(Failure::usage)?);
        }
        Ok(variables)
    }
}

fn local_variable(name: &OsStr) -> Option<OsString> {
    std::env::var_os(name)
}

fn warn(path: &Path, warnings: &[env_files::AtLine]) {
    let printer = Printer::new(Style::default());
    let path = path.display();
    for warning in warnings.iter().take(WARNINGS_MAX) {
        printer.warning(format!("`{path}`: {warning}"));
    }
    if warnings.len() > WARNINGS_MAX {
        printer.warning(format!("`{path}`: and {} more", warnings.len() - WARNINGS_MAX));
    }
}
