//! The SSH routes of a context, which `tow up --host` records.
//!
//! They are in a file beside the context's certificate, so that the configuration stays readable by
//! releases without them. The file is read for each new connection. Only it decides where `ssh` logs
//! in: nothing that a server sends does.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use towline_rpc::route::Router;
pub use towline_rpc::route::{SshDestination, SshRoute};

use crate::config::{self, Context};
use crate::small_file;

/// The version of the file's format.
const VERSION: u32 = 1;

/// The machines of a cluster that the user can log in to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SshRoutes {
    version: u32,
    /// The `host:port` that the member advertises.
    pub advertised: String,
    /// The route to the member.
    #[serde(with = "stored")]
    pub member: SshRoute,
    #[serde(default)]
    node: BTreeMap<String, Node>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
struct Node(#[serde(with = "stored")] SshRoute);

impl SshRoutes {
    /// Creates the routes of a cluster whose member advertises this `host:port`.
    pub fn new(advertised: String, member: SshRoute) -> Self {
        Self { version: VERSION, advertised, member, node: BTreeMap::new() }
    }

    /// Returns the path of a context's routes.
    pub fn path(context: &Context) -> PathBuf {
        context.cert_file.with_file_name("ssh.toml")
    }

    /// Reads a context's routes. Returns `None` if it has none.
    pub fn load(context: &Context) -> io::Result<Option<Self>> {
        // The credentials of a session in memory have no directory.
        if context.cert_file.file_name().is_none() {
            return Ok(None);
        }
        match small_file::read_config(&Self::path(context)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            text => Self::parse(&text?).map(Some),
        }
    }

    fn parse(text: &str) -> io::Result<Self> {
        let table: toml::Table = toml::from_str(text).map_err(|error| invalid_toml(&error))?;
        if table.get("version").and_then(toml::Value::as_integer) > Some(VERSION.into()) {
            return Err(io::Error::other("a newer release wrote it: upgrade this program"));
        }
        toml::from_str(text).map_err(|error| invalid_toml(&error))
    }

    /// Replaces a context's routes atomically.
    pub fn store(&self, context: &Context) -> io::Result<()> {
        let text = toml::to_string(self).map_err(io::Error::other)?;
        config::write_private(&Self::path(context), text.as_bytes())
    }

    /// Sets or removes the route to a node.
    pub fn set_node(&mut self, name: &str, route: Option<SshRoute>) {
        match route {
            Some(route) => self.node.insert(name.to_owned(), Node(route)),
            None => self.node.remove(name),
        };
    }

    /// Returns the route to the member at `endpoint`, or `None` if that is another member.
    pub fn to_member(&self, endpoint: &str) -> Option<SshRoute> {
        let is_known =
            endpoint == self.advertised || self.member.direct.as_deref() == Some(endpoint);
        if is_known { Some(self.member.clone()) } else { None }
    }

    /// Returns the route to a node that advertises `endpoint`. A node that somebody else added is
    /// dialled directly, and else from the member's machine.
    pub fn to_node(&self, name: &str, endpoint: &str) -> Option<SshRoute> {
        if let Some(Node(route)) = self.node.get(name) {
            return Some(route.clone());
        }

        if !endpoint.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte)) {
            return None;
        }
        Some(SshRoute {
            destination: self.member.destination.clone(),
            target: endpoint.to_owned(),
            direct: Some(endpoint.to_owned()),
        })
    }

    /// Returns a router that always uses these routes.
    pub fn router(&self) -> Router {
        let routes = self.clone();
        Router::new(move |endpoint| routes.to_member(endpoint))
    }

    /// Returns a router that follows changes to a context's routes.
    pub(crate) fn router_of(context: &Context) -> Router {
        let context = context.clone();
        Router::new(move |endpoint| Self::load(&context).ok()??.to_member(endpoint))
    }
}

fn invalid_toml(error: &toml::de::Error) -> io::Error {
    io::Error::other(crate::suggest::explain_toml(error))
}

/// The stored form of a route.
mod stored {
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::SshRoute;

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Route {
        ssh: String,
        target: String,
        direct: Option<String>,
    }

    pub(super) fn serialize<S: Serializer>(route: &SshRoute, to: S) -> Result<S::Ok, S::Error> {
        let SshRoute { destination, target, direct } = route.clone();
        Route { ssh: destination.to_string(), target, direct }.serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<SshRoute, D::Error> {
        let Route { ssh, target, direct } = Route::deserialize(from)?;
        Ok(SshRoute { destination: ssh.parse().map_err(D::Error::custom)?, target, direct })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Version 1 of the format. Never edit it.
    const GOLDEN: &str = include_str!("ssh_routes/v1.toml");

    #[test]
    fn the_first_format_is_stable_and_a_newer_one_is_refused() {
        assert_eq!(toml::to_string(&SshRoutes::parse(GOLDEN).unwrap()).unwrap(), GOLDEN);
        let error = SshRoutes::parse("version = 2\nother = 1").unwrap_err();
        assert!(error.to_string().contains("upgrade"), "{error}");
        assert!(SshRoutes::parse(&GOLDEN.replace("root@one", "-v")).is_err());
    }

    #[test]
    fn only_recorded_machines_are_logged_in_to() {
        let routes = SshRoutes::parse(GOLDEN).unwrap();
        assert_eq!(routes.to_member("10.0.0.5:7420").as_ref(), Some(&routes.member));
        assert_eq!(routes.to_member("one.example:7420").as_ref(), Some(&routes.member));
        assert_eq!(routes.to_member("10.0.0.6:7420"), None);

        let known = routes.to_node("two", "10.0.0.6:7443").unwrap();
        assert_eq!(known.destination.to_string(), "ssh://me@two.example:2222");
        assert_eq!((known.target.as_str(), known.direct), ("127.0.0.1:7443", None));
        let other = routes.to_node("three", "10.0.0.7:7443").unwrap();
        assert_eq!(other.destination, routes.member.destination);
        assert_eq!(other.direct, Some(other.target));
        for endpoint in ["three@relay:7443", "/run/other.sock"] {
            assert_eq!(routes.to_node("three", endpoint), None);
        }
    }
}
