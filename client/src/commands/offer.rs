//! `tow offer`: how many sandboxes of a kind there is room for now.

use clap::Args;
use serde_json::{Value, json};
use towline_proto::v1;
use towline_sdk::human;
use towline_sdk::session::RpcClient;

use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::folder::{FolderConfig, ProjectFolder};
use crate::output::json::capacity;
use crate::spec::SpecArgs;
use crate::user;

/// Arguments of `tow offer`.
#[derive(Debug, Args)]
pub struct OfferArgs {
    /// Print an object per pool
    #[arg(long)]
    pub json: bool,
    /// What each should be.
    #[command(flatten)]
    pub spec: SpecArgs,
}

pub(super) async fn run(args: OfferArgs, env: &Env) -> Outcome {
    let folder = ProjectFolder::find(&std::env::current_dir()?, user::home().as_deref()).ok();
    let config =
        folder.as_ref().map_or_else(|| Ok(FolderConfig::default()), ProjectFolder::config)?;
    let spec = args.spec.to_spec(folder.as_ref(), &config)?;
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let request = v1::ListOffersRequest { spec: Some(spec) };
    let call = |mut client: RpcClient| {
        let request = request.clone();
        async move { client.list_offers(request).await }
    };
    let mut offers = cluster.call(call).await?.offers;
    if let Some(pool) = &args.spec.pool {
        offers.retain(|offer| offer.pool == *pool);
    }
    match env.printer.json() {
        true => offers.iter().try_for_each(|offer| env.printer.object(&object(offer)))?,
        false => table(&offers).iter().try_for_each(|line| env.printer.answer(line))?,
    }
    if offers.iter().all(|offer| offer.sandboxes == 0) {
        env.printer.hint("the same flags with `tow why --placement` say what each node lacks");
    }
    Ok(Exit::OK)
}

fn object(offer: &v1::Offer) -> Value {
    json!({
        "schema": "towline.offer/1",
        "pool": offer.pool,
        "sandboxes": offer.sandboxes,
        "nodes": offer.nodes,
        "largest": capacity(offer.largest.unwrap_or_default()),
    })
}

fn table(offers: &[v1::Offer]) -> Vec<String> {
    let heading = ["POOL", "ROOM FOR", "NODES", "MOST FREE ON ONE"];
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    rows.extend(offers.iter().map(|offer| {
        let largest = offer.largest.map(|it| {
            let (memory, disk) = (human::mib(it.memory_mib), human::mib(it.disk_mib));
            format!("{} CPUs, {memory} memory, {disk} disk", it.cpus)
        });
        vec![
            if offer.pool.is_empty() { "-".to_owned() } else { offer.pool.clone() },
            offer.sandboxes.to_string(),
            offer.nodes.to_string(),
            largest.unwrap_or_else(|| "-".to_owned()),
        ]
    }));
    human::table(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pool_has_a_line() {
        let largest = v1::Capacity { cpus: 12, memory_mib: 48 << 10, disk_mib: 1 << 20 };
        let some =
            v1::Offer { sandboxes: 30, nodes: 4, largest: Some(largest), ..Default::default() };
        let none = v1::Offer { pool: "gpu".into(), ..Default::default() };
        insta::assert_snapshot!(table(&[some, none]).join("\n"), @r"
        POOL  ROOM FOR  NODES  MOST FREE ON ONE
        -     30        4      12 CPUs, 48 GiB memory, 1 TiB disk
        gpu   0         0      -
        ");
    }
}
