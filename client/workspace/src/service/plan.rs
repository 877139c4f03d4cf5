//! Turns the description of a service into the spec of its sandbox and the variables of its owner.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use towline_proto::{services, v1};
use towline_sdk::{human, sandboxes};

use crate::error::Failure;
use crate::parse;

const MEMORY_DEFAULT_MIB: u64 = 512;
const DISK_DEFAULT_MIB: u64 = 4096;
/// Maximum length of a sandbox's name.
const SANDBOX_NAME_MAX: usize = 63;
pub(super) const POSTGRES_PORT: u16 = 5432;

/// A `[services.NAME]` table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceConfig {
    /// `postgres` or `redis`. By default it follows from the image, or else the service's name.
    pub kind: Option<String>,
    /// The image. By default that of the kind.
    pub image: Option<String>,
    /// The TCP port. By default that of the kind.
    pub port: Option<u16>,
    /// The server's environment.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// The server's command. By default the image's.
    #[serde(default)]
    pub command: Vec<String>,
    /// Memory size, as for `--memory`.
    pub memory: Option<String>,
    /// Disk size, as for `--disk-size`.
    pub disk: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Postgres,
    Redis,
}

impl Kind {
    fn of(word: &str) -> Option<Self> {
        match word {
            "postgres" | "postgresql" | "hardened-postgres" | "pgvector" | "postgis" => {
                Some(Self::Postgres)
            }
            "redis" | "valkey" => Some(Self::Redis),
            _ => None,
        }
    }

    fn image_and_port(self) -> (&'static str, u16) {
        match self {
            Self::Postgres => ("postgres:17", POSTGRES_PORT),
            Self::Redis => ("redis:7", 6379),
        }
    }
}

/// Returns the last part of an image's repository: `redis` for `registry.example/a/redis:7`.
pub fn short_name(image: &str) -> &str {
    let last = image.split('@').next().unwrap_or(image).rsplit('/').next().unwrap_or(image);
    last.split(':').next().unwrap_or(last)
}

impl ServiceConfig {
    /// Returns the spec of the service's sandbox. `password` is for a server that needs one.
    pub(super) fn to_spec(
        &self,
        name: &str,
        owner: &v1::Sandbox,
        password: &str,
    ) -> Result<v1::SandboxSpec, Failure> {
        services::check_name(name).map_err(|error| invalid(name, &error.to_string()))?;

        // The kind provides the defaults of the image and the port.
        let kind = match &self.kind {
            Some(word) => Some(Kind::of(word).ok_or_else(|| {
                invalid(name, "unknown kind: expected `postgres` or `redis`")
                    .hint("any other server needs only an image and a port")
            })?),
            None => Kind::of(self.image.as_deref().map_or(name, short_name)),
        };
        let (image, port) = kind.map(Kind::image_and_port).unzip();
        let image = self.image.as_deref().or(image).ok_or_else(|| {
            invalid(name, "it has no image").hint("set `image`, or `kind` to `postgres` or `redis`")
        })?;
        let port = self.port.or(port).filter(|port| *port != 0).ok_or_else(|| {
            invalid(name, "its port is unknown")
                .hint("give the server's TCP port with `--port` or `port`")
        })?;

        let shape = v1::Shape {
            cpus: 1,
            memory_mib: size_mib(name, "memory", self.memory.as_deref())?
                .unwrap_or(MEMORY_DEFAULT_MIB),
            disk_mib: size_mib(name, "disk", self.disk.as_deref())?.unwrap_or(DISK_DEFAULT_MIB),
            processes_max: 0,
        };
        let mut env = self.env.clone();
        if kind == Some(Kind::Postgres) {
            env.entry("POSTGRES_PASSWORD".into()).or_insert_with(|| password.into());
        }

        Ok(v1::SandboxSpec {
            shape: Some(shape),
            env: env.iter().map(|(name, value)| format!("{name}={value}").into_bytes()).collect(),
            service: Some(v1::ServiceSpec {
                owner_id: owner.id.clone(),
                name: name.into(),
                ports: vec![port.into()],
                owner_env: variables(name, kind, port, &env),
                argv: self.command.iter().map(|word| word.clone().into_bytes()).collect(),
            }),
            ..beside(owner, name, image)
        })
    }
}

fn invalid(service: &str, why: &str) -> Failure {
    Failure::usage(format!("service `{}`: {why}", human::printable(service)))
}

/// Parses the size under `key`, if it is set.
fn size_mib(service: &str, key: &str, text: Option<&str>) -> Result<Option<u64>, Failure> {
    text.map(parse::size_mib)
        .transpose()
        .map_err(|error| invalid(service, &format!("{key}: {error}")))
}

/// Returns the parts of a spec that all services have in common.
pub(crate) fn beside(owner: &v1::Sandbox, name: &str, image: &str) -> v1::SandboxSpec {
    let of_owner = owner.spec.clone().unwrap_or_default();
    let owner_name: String =
        of_owner.name.chars().take(SANDBOX_NAME_MAX - 1 - name.len()).collect();
    v1::SandboxSpec {
        name: format!("{owner_name}.{name}"),
        isolation: of_owner.isolation,
        pool: of_owner.pool,
        // The owner can run programs in most servers, and must not gain a network by that.
        policy: "none".into(),
        ..sandboxes::spec(image)
    }
}

/// Returns the variables for the owner's commands, with the URL first.
fn variables(
    name: &str,
    kind: Option<Kind>,
    port: u16,
    env: &BTreeMap<String, String>,
) -> Vec<String> {
    let host = services::host(name);
    let prefix = name.to_uppercase().replace('-', "_");
    let (url, usual) = match kind {
        Some(Kind::Postgres) => {
            let user = url_part(env.get("POSTGRES_USER").map_or("postgres", String::as_str));
            let database =
                env.get("POSTGRES_DB").map_or_else(|| user.clone(), |name| url_part(name));
            let password = url_part(env.get("POSTGRES_PASSWORD").map_or("", String::as_str));
            (format!("postgresql://{user}:{password}@{host}:{port}/{database}"), Some("DATABASE"))
        }
        Some(Kind::Redis) => (format!("redis://{host}:{port}"), Some("REDIS")),
        None => (format!("tcp://{host}:{port}"), None),
    };

    let mut all = vec![
        format!("{prefix}_URL={url}"),
        format!("{prefix}_HOST={host}"),
        format!("{prefix}_PORT={port}"),
    ];
    if let Some(usual) = usual
        && usual != prefix
    {
        all.push(format!("{usual}_URL={url}"));
    }
    all
}

fn url_part(text: &str) -> String {
    percent_encoding::utf8_percent_encode(text, percent_encoding::NON_ALPHANUMERIC).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(name: &str, table: &str) -> Result<v1::SandboxSpec, Failure> {
        let spec = Some(v1::SandboxSpec { name: "web".into(), ..Default::default() });
        let owner = v1::Sandbox { spec, ..Default::default() };
        toml::from_str::<ServiceConfig>(table).unwrap().to_spec(name, &owner, "random")
    }

    fn url(name: &str, table: &str) -> String {
        spec(name, table).unwrap().service.unwrap().owner_env.remove(0)
    }

    #[test]
    fn the_kind_follows_from_the_image_or_the_name() {
        let postgres =
            "POSTGRES_URL=postgresql://postgres:random@postgres.service.internal:5432/postgres";
        assert_eq!(url("postgres", ""), postgres);
        let image = "image = 'registry.example:5000/a/valkey:8'";
        assert_eq!(url("my-cache", image), "MY_CACHE_URL=redis://my-cache.service.internal:6379");
        assert_eq!(
            url("redis", "image = 'x'\nport = 80"),
            "REDIS_URL=tcp://redis.service.internal:80"
        );
    }

    #[test]
    fn own_credentials_are_escaped_in_the_url() {
        let table =
            "kind = 'postgres'\nenv = { POSTGRES_USER = 'app', POSTGRES_PASSWORD = 'p@/ss' }";
        assert_eq!(
            url("db", table),
            "DB_URL=postgresql://app:p%40%2Fss@db.service.internal:5432/app"
        );
    }

    #[test]
    fn a_service_has_no_network() {
        let spec = spec("redis", "").unwrap();
        assert_eq!((spec.name.as_str(), spec.policy.as_str()), ("web.redis", "none"));
    }

    #[test]
    fn incomplete_descriptions_are_refused() {
        let cases =
            [("db", ""), ("db", "image = 'x'"), ("db", "kind = 'x'"), ("Db", "kind = 'redis'")];
        for (name, table) in cases {
            assert!(spec(name, table).is_err(), "{name}: {table}");
        }
    }
}
