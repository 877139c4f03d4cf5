//! Fills a running cluster with hollow nodes and sandboxes, for the benchmarks written in Python.

use std::io::Read as _;
use std::path::Path;

use towline_rpc::grpc;

use super::hollow::Hollow;
use super::{ControlArgs, add_sandboxes, put_image, until_registered};

/// Fills the cluster whose leader owns `socket`, prints `ready`, and runs the nodes until standard
/// input ends.
#[expect(clippy::print_stdout, reason = "the caller waits for this line")]
pub(crate) fn fill(socket: &Path, args: &ControlArgs) -> anyhow::Result<()> {
    let runtime = super::runtime()?;
    let _nodes = runtime.block_on(async {
        let nodes = Hollow::start(&[socket.to_owned()], args.control_nodes, None).await?;
        let mut client = grpc::control_plane(grpc::connect_unix(socket).await?);
        put_image(&mut client).await?;
        until_registered(&mut client, args.control_nodes).await?;
        add_sandboxes(&mut client, args.control_sandboxes).await?;
        anyhow::Ok(nodes)
    })?;
    println!("ready");
    std::io::stdin().read_to_end(&mut Vec::new())?;
    Ok(())
}
