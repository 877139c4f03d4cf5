//! Serves the MCP gateway to a command in a sandbox.

use towline_mcp::gateway::{self};
use towline_mcp::local::gateway::{Hosting, for_sandbox};
use towline_mcp::{CancellationToken, transport};
use towline_proto::v1;
use towline_workspace::guest::Guest;
use towline_workspace::{forward, sandbox};

use crate::env::Env;

/// The gateway's address in a sandbox.
const SANDBOX_URL: &str = "http://127.0.0.1:7411/mcp";
const SANDBOX_PORT: u16 = 7411;

/// Returns the variable that tells a command the gateway's address.
pub(crate) fn variable() -> Vec<u8> {
    format!("TOWLINE_MCP_URL={SANDBOX_URL}").into_bytes()
}

/// Runs `command`. If `enabled`, serves the gateway at [`SANDBOX_URL`] in the sandbox meanwhile, and
/// removes its servers afterwards. Fails only before `command` has begun.
pub(crate) async fn during<T>(
    enabled: bool,
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    env: &Env,
    command: impl Future<Output = T>,
) -> anyhow::Result<T> {
    if !enabled {
        return Ok(command.await);
    }

    // Read the catalog now, so that a broken one is reported before the command begins.
    let settings = for_sandbox(sandbox, gateway::IDLE_TIMEOUT)?;
    settings.catalog.entries()?;

    let (listener, connections) = gateway::connections();
    let forwarding = forward::expose(guest, SANDBOX_PORT, connections, &env.printer).await;
    env.printer.hint(format!("the MCP gateway is at {SANDBOX_URL} in {}", sandbox::name(sandbox)));

    // The command owns the terminal, so the gateway shows no progress or hints.
    let silent = env.without_progress();
    let host = Hosting::new(&silent, false);
    let (handler, work) = gateway::run(&host, settings);

    let stop = CancellationToken::new();
    let serving = transport::http(listener, handler, None, stop.clone());
    let running = async {
        let _stop = stop.drop_guard();
        forwarding.during(command).await
    };
    Ok(tokio::join!(Box::pin(running), Box::pin(serving), Box::pin(work)).0)
}
