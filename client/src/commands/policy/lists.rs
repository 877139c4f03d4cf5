//! `tow policy lists`: shows the host lists that a policy can include.

use clap::Args;
use serde::Serialize;
use towline_policy::{HOST_LISTS, HostList};
use towline_sdk::human;

use super::documents::print_document;
use crate::env::Env;

#[derive(Debug, Args)]
pub(super) struct ListsArgs {
    /// Print the rules of this list
    #[arg(value_name = "LIST", value_parser = HostList::named)]
    list: Option<&'static HostList>,
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.host_list/1")]
struct HostListView {
    name: &'static str,
    description: &'static str,
    /// The list's rules, as a policy.
    document: String,
}

pub(super) fn run(args: &ListsArgs, env: &Env) -> anyhow::Result<()> {
    let printer = &env.printer;
    if printer.json() {
        for list in args.list.map_or(HOST_LISTS, std::slice::from_ref) {
            let name = list.name;
            let description = list.description;
            printer.view(&HostListView { name, description, document: list.document() })?;
        }
    } else if let Some(list) = args.list {
        print_document(&list.document(), printer)?;
    } else {
        let mut rows = vec![vec!["NAME".into(), "COVERS".into()]];
        rows.extend(HOST_LISTS.iter().map(|list| vec![list.name.into(), list.description.into()]));
        printer.answer_lines(&human::table(&rows))?;
        printer.hint("a policy names them under `[egress]`, as in `include = [\"git\", \"go\"]`");
    }
    Ok(())
}
