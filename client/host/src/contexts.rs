//! The user's contexts, as far as `tow up --host` and `tow down --host` read and change them.

use std::io;

use towline_sdk::config::{self, Config, Context};
use towline_sdk::ssh_routes::SshRoutes;
use towline_workspace::error::{Context as _, Result};

use crate::plan::Known;

/// Describes all contexts.
pub(crate) fn list() -> Result<Vec<Known>> {
    let config = Config::load()?;
    let selected = config.selected(None).ok().flatten().map(|(name, _)| name);
    let contexts = config.context.iter().map(|(name, context)| Known {
        name: name.clone(),
        cluster: context.cluster_id.clone(),
        member: SshRoutes::load(context).ok().flatten().map(|routes| routes.member.destination),
        is_selected: selected.as_ref() == Some(name),
    });
    Ok(contexts.collect())
}

/// Returns a context and its routes, if it has any.
pub(crate) fn load(name: &str) -> Result<Option<(Context, SshRoutes)>> {
    let Some(context) = Config::load()?.context.remove(name) else { return Ok(None) };
    Ok(SshRoutes::load(&context).ok().flatten().map(|routes| (context, routes)))
}

/// Stores the routes of an existing context, and selects it.
pub(crate) fn select(name: &str, routes: &SshRoutes) -> Result<()> {
    let mut config = Config::load()?;
    let context =
        config.context.get_mut(name).with_context(|| format!("context `{name}` was removed"))?;
    store_routes(context, routes)
        .with_context(|| format!("could not write the files of context `{name}`"))?;

    context.endpoint = endpoint(routes);
    config.current = Some(name.to_owned());
    Ok(config.store()?)
}

fn store_routes(context: &Context, routes: &SshRoutes) -> io::Result<()> {
    routes.store(context)?;

    // If the member has moved, replace the list of members. Its former address would delay each
    // failover.
    if context.endpoint != endpoint(routes) {
        config::write_private(&context.members_file(), routes.advertised.as_bytes())?;
    }
    Ok(())
}

/// Returns the `host:port` that the context of a cluster shows.
pub(crate) fn endpoint(routes: &SshRoutes) -> String {
    routes.member.direct.clone().unwrap_or_else(|| routes.advertised.clone())
}
