//! The provider block, and the connection that it describes.
//!
//! Nothing is read or dialled before the first call that needs the cluster, because the same apply may
//! still have to create the cluster and write the token file.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::OnceCell;
use tokio::time::Instant;
use towline_sdk::config::EMBEDDED;
use towline_sdk::{Admin, Client, env_vars, human};

use crate::diagnostic::{Diagnostic, Result};
use crate::login::{self, Login};
use crate::schema::{Attribute, Format, Schema, Type};
use crate::value::Value;

const ENDPOINT_VARIABLE: &str = "TOWLINE_ENDPOINT";
const TOKEN_FILE_VARIABLE: &str = "TOWLINE_TOKEN_FILE";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(300);
const ENDPOINTS_MAX: usize = 16;

const DESCRIPTION: &str = r#"Manages a Towline cluster. With no arguments it uses the current `tow` context.

```hcl
terraform {
  required_providers {
    towline = { source = "towline.local/towline/towline" }
  }
}

provider "towline" {
  endpoint   = "10.0.1.10:7420,10.0.2.10:7420,10.0.3.10:7420"
  token_file = "operator.secret"
}
```"#;

pub(crate) fn schema() -> Schema {
    let endpoints = Format {
        accepts: |text| {
            text.split(',').count() <= ENDPOINTS_MAX && text.split(',').all(is_endpoint)
        },
        expected: "up to 16 `host:port` addresses, separated by commas",
    };

    let attributes = [
        Attribute::optional(
            "endpoint",
            Type::Text(endpoints),
            "Members of the control plane. The default is `TOWLINE_ENDPOINT`.",
        ),
        Attribute::optional(
            "token_file",
            Type::NON_EMPTY,
            "A file with the cluster's operator secret or a join token. The default is \
             `TOWLINE_TOKEN_FILE`.",
        ),
        Attribute::optional(
            "token",
            Type::NON_EMPTY,
            "The secret itself, instead of `token_file`. Pass an ephemeral value, because a saved \
             plan contains the configuration and ordinary variables.",
        )
        .sensitive(),
        Attribute::optional(
            "user",
            Type::IDENTITY,
            "The user name to log in as with the token. The default is `terraform`.",
        ),
        Attribute::optional(
            "keep_login",
            Type::Bool,
            "Whether the login with the token stays after `destroy` has removed its last resource.",
        ),
        Attribute::optional(
            "context",
            Type::IDENTITY,
            "A `tow` context, instead of `endpoint` and a token. The default is `TOWLINE_CONTEXT`, \
             else the current one.",
        ),
        Attribute::optional(
            "connect_timeout",
            Type::TIMEOUT,
            "How long to wait for a cluster that is starting or unreachable. The default is `5m`.",
        ),
        Attribute::optional(
            "skip_removal_check",
            Type::Bool,
            "Whether a plan may destroy an object that seems to be in use. The apply fails if it is.",
        ),
    ];

    Schema::new("towline", DESCRIPTION, attributes).with_rules(|config| {
        let login = ["endpoint", "token_file", "token", "user"].map(|other| ("context", other));
        let mut exclusive = login.into_iter().chain([("token", "token_file")]);
        let (one, other) = exclusive.find(|(one, other)| config.has(one) && config.has(other))?;
        Some(Diagnostic::invalid(one, format!("Set `{one}` or `{other}`, not both.")))
    })
}

fn is_endpoint(text: &str) -> bool {
    text.trim().rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && !host.contains(['/', ' ', '@']) && port.parse::<u16>().is_ok()
    })
}

/// Takes an attribute from an environment variable, unless the provider block sets the attribute, its
/// `alternative` or a context.
fn default_from_env(config: &mut Value, attribute: &str, variable: &str, alternative: &str) {
    if [attribute, alternative, "context"].iter().all(|name| config.get(name).is_null()) {
        let value = env_vars::get(variable).map(|it| it.to_string_lossy().into_owned());
        config.set(attribute, value);
    }
}

/// The handles to one cluster.
pub(crate) struct Cluster {
    pub(crate) client: Client,
    pub(crate) admin: Admin,
    /// Absent for a `tow` context, which the provider only borrows.
    pub(crate) login: Option<Login>,
}

type Attempt = OnceCell<Result<Rc<Cluster>>>;

/// A connection that opens on first use.
pub(crate) struct Connection {
    config: Value,
    /// A permanent failure is kept, so that a wrong secret is sent only once.
    cluster: RefCell<Rc<Attempt>>,
    /// The start of the current outage. All operations share it, so that each does not wait anew.
    outage: Cell<Option<Instant>>,
}

impl Connection {
    /// Combines a valid provider block with the environment.
    pub(crate) fn new(mut config: Value) -> Self {
        default_from_env(&mut config, "endpoint", ENDPOINT_VARIABLE, "endpoint");
        default_from_env(&mut config, "token_file", TOKEN_FILE_VARIABLE, "token");
        Self { config, cluster: RefCell::default(), outage: Cell::new(None) }
    }

    /// Returns whether the provider block is known. During a plan it may depend on resources that
    /// do not exist yet.
    pub(crate) fn is_known(&self) -> bool {
        self.config.is_known()
    }

    /// Names the control plane for a message.
    pub(crate) fn describe(&self) -> String {
        match self.config.text("endpoint") {
            "" => "the control plane of the `tow` context".into(),
            endpoint => format!("the control plane at `{}`", human::excerpt(endpoint)),
        }
    }

    pub(crate) fn connect_timeout(&self) -> Duration {
        self.config.get("connect_timeout").as_duration().unwrap_or(CONNECT_TIMEOUT)
    }

    /// Records the failure of a call that began at `began`, and returns the length of the outage.
    pub(crate) fn record_outage(&self, began: Instant) -> Duration {
        let since = self.outage.get().unwrap_or(began);
        self.outage.set(Some(since));
        since.elapsed()
    }

    pub(crate) fn end_outage(&self) {
        self.outage.set(None);
    }

    pub(crate) fn checks_removals(&self) -> bool {
        self.is_known() && !self.config.flag("skip_removal_check")
    }

    pub(crate) fn keeps_login(&self) -> bool {
        self.config.flag("keep_login")
    }

    /// Returns the cluster if the connection is open.
    pub(crate) fn opened(&self) -> Option<Rc<Cluster>> {
        self.cluster.borrow().get()?.clone().ok()
    }

    /// Closes a connection whose login can be repeated. Returns whether the next call logs in.
    pub(crate) fn log_in_again(&self) -> bool {
        if self
            .opened()
            .is_some_and(|cluster| cluster.login.as_ref().is_some_and(|login| login.is_repeatable))
        {
            self.cluster.take();
        }
        !self.cluster.borrow().initialized()
    }

    /// Returns the cluster, after one attempt to log in if that is still needed.
    pub(crate) async fn cluster(&self) -> Result<Rc<Cluster>> {
        // The cell stores a success and a permanent failure. After a transient failure it stays empty,
        // so that the next call tries again.
        let cell = Rc::clone(&self.cluster.borrow());
        let settled = cell.get_or_try_init(|| async {
            match self.open().await {
                Err(error) if error.is_transient => Err(error),
                settled => Ok(settled.map(Rc::new)),
            }
        });
        settled.await?.clone()
    }

    async fn open(&self) -> Result<Cluster> {
        let config = &self.config;
        if !self.is_known() {
            return Err(Diagnostic::error(
                "Provider configuration not known yet",
                "The `towline` provider block depends on values that are known only after apply, \
                 so the cluster cannot be read during this plan.\n\nFor a data source, add \
                 `depends_on` with the resources that create the cluster. For an import, apply \
                 those resources first with `-target`.",
            ));
        }

        // An endpoint with a token logs in. Without either, use the login of a `tow` context.
        let client = match (config.has("endpoint"), config.has("token") || config.has("token_file"))
        {
            (true, true) => {
                let (client, login) = login::login(config).await?;
                return Ok(Cluster { admin: client.admin(), client, login: Some(login) });
            }
            (true, false) => return Err(incomplete("`endpoint` needs `token_file` or `token`.")),
            (false, true) => return Err(incomplete("`token_file` and `token` need `endpoint`.")),
            (false, false) if config.has("user") => {
                return Err(incomplete("`user` needs `endpoint` and a token."));
            }
            (false, false) => Client::open(Some(config.text("context"))).await?,
        };

        let is_embedded = client.context() == EMBEDDED;
        let admin = if is_embedded { embedded_admin().await? } else { client.admin() };
        Ok(Cluster { client, admin, login: None })
    }
}

fn incomplete(detail: &str) -> Diagnostic {
    Diagnostic::error("Incomplete provider configuration", detail)
}

fn not_running(cause: String) -> Diagnostic {
    Diagnostic::error("Embedded cluster not running", cause)
        .hint("Start it with `tow up --detach`.")
}

/// Connects to the embedded cluster's admin socket, because its owner's certificate is a user's.
async fn embedded_admin() -> Result<Admin> {
    let data = env_vars::data_dir().map_err(|error| not_running(error.to_string()))?;
    let socket = data.join("member/admin.sock");
    Admin::connect_unix(&socket).await.map_err(|error| not_running(error.to_string()))
}
