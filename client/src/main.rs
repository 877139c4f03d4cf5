//! The `tow` binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    towline_client::main(std::env::args_os())
}
