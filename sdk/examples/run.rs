// Creates a sandbox, runs a command in it and removes it:
// cargo run -p towline-sdk --example run -- IMAGE COMMAND...

use std::io::Write as _;
use std::process::ExitCode;

use towline_sdk::{BoxError, Client, exec, sandboxes};

#[tokio::main]
async fn main() -> Result<ExitCode, BoxError> {
    let mut args = std::env::args().skip(1);
    let image = args.next().ok_or("usage: run IMAGE COMMAND...")?;

    let client = Client::open(None).await?;
    let sandbox = client.create_sandbox(sandboxes::spec(&image)).await?;
    let output = async {
        client.wait_running(&sandbox, &()).await?;
        exec::output(&client.connect(&sandbox).await?, exec::command(args)).await
    };
    let output = output.await;
    // Remove the sandbox even if the command could not be run.
    client.remove_sandbox(&sandbox, &()).await?;

    let output = output?;
    std::io::stdout().write_all(&output.stdout)?;
    std::io::stderr().write_all(&output.stderr)?;
    Ok(if output.status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
