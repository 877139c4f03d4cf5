//! The servers that a caller may use, and the network and secrets that each one gets.
//!
//! A server that the caller's policy names gets what its catalog entry lists. Any other server gets
//! nothing that the caller lacks. Apart from [`Rights::read`], this module is sans-IO.

use towline_policy::{Files, Pattern, Rules};
use towline_proto::v1;
use towline_sdk::Client;

use super::Caller;
use super::error::{Denial, GatewayError};
use crate::catalog::Definition;

/// The memory of a server's sandbox if its entry names none.
const MEMORY_MIB: u64 = 512;

/// The policy of a server's sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Policy {
    /// A policy that exists already.
    Named(String),
    /// A policy that allows nothing by itself, and denies these address ranges.
    Minimal(Vec<String>),
    /// A policy with the caller's file rules, which allows the public internet or nothing by itself.
    WithFiles { is_public: bool, files: Files },
}

/// Everything that determines a server's sandbox. A server runs only while its plan is current.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Plan {
    /// The entry, without the parts that only describe it.
    pub(super) entry: Definition,
    /// The configuration values without which the server cannot start.
    pub(super) unset: Vec<String>,
    /// The folders without which it cannot start.
    pub(super) missing_folders: Vec<String>,
    /// The granted folders, each as in `--volume`.
    pub(super) volumes: Vec<String>,
    pub(super) memory_mib: u64,
    pub(super) policy: Policy,
    pub(super) allow: Vec<String>,
    /// The time of the user's sign-in that authorises the requests to a remote server.
    pub(super) signed_in_ms: Option<u64>,
}

/// A caller's rules at one time.
pub(super) struct Rights {
    access: v1::SandboxAccess,
    rules: Rules,
    /// The caller is the user, who wrote the catalog.
    is_user: bool,
    /// The current record of a calling sandbox.
    pub(super) sandbox: Option<v1::Sandbox>,
}

impl Rights {
    pub(super) async fn read(client: &Client, caller: &Caller) -> Result<Self, GatewayError> {
        let (mut access, sandbox) = match caller {
            Caller::User => (client.policy_access("", "").await?, None),
            Caller::Policy(name) => (client.policy_access("", name).await?, None),
            Caller::Sandbox(known) => {
                let now = client.sandbox_by_id(&known.id).await?;
                let now = now.ok_or(GatewayError::CallerRemoved)?;
                (client.sandbox_access(&now).await?, Some(now))
            }
        };
        access.now_ms = towline_sdk::human::now_ms();
        let is_user = matches!(caller, Caller::User);
        Ok(Self { rules: Rules::new(&access)?, access, is_user, sandbox })
    }

    /// Returns the name of the caller's policy.
    pub(super) fn policy(&self) -> &str {
        &self.access.policy
    }

    /// Returns whether the `[mcp]` rules permit a tool of a server that is admitted.
    pub(super) fn permits(&self, server: &str, tool: &str) -> bool {
        self.rules.decide_mcp(server, Some(tool)).allowed
    }

    /// Like [`Self::admit`], for a remote server to which the user has signed in.
    pub(super) fn admit_signed_in(
        &self,
        name: &str,
        entry: &Definition,
        tool: Option<&str>,
        signed_in_ms: u64,
    ) -> Result<(String, Plan), Denial> {
        // No sandbox has the user's account, so reaching the server's host is not enough.
        let decision = self.rules.decide_mcp(name, tool);
        if decision.allowed && !(self.is_user || decision.is_granted) {
            return Err(self.ungranted(name, "the user's sign-in"));
        }

        // The sign-in replaces the entry's credentials. The node could put a secret into a request
        // only by ending TLS, which the gateway does not accept when it sends a token.
        let mut entry = entry.filled(&entry.all_secrets().map(|it| (it.as_str(), None)).collect());
        entry.secrets.clear();
        entry.optional_secrets.clear();
        entry.headers.retain(|header, _| !header.eq_ignore_ascii_case("authorization"));

        let (rule, plan) = self.admit(name, &entry, tool)?;
        Ok((rule, Plan { signed_in_ms: Some(signed_in_ms), ..plan }))
    }

    /// Returns the denial of a server that needs more than the caller has.
    fn ungranted(&self, name: &str, lacked: &str) -> Denial {
        Denial {
            rule: format!("policy {}: the server needs {lacked}", self.policy()),
            hint: format!("grant it with `allow = [\"{name}\"]` under `[mcp]` in the policy"),
        }
    }

    /// Decides on a server or one of its tools. Returns the rule that allows it, and its plan.
    pub(super) fn admit(
        &self,
        name: &str,
        entry: &Definition,
        tool: Option<&str>,
    ) -> Result<(String, Plan), Denial> {
        let decision = self.rules.decide_mcp(name, tool);
        if !decision.allowed {
            return Err(Denial { rule: decision.rule, hint: decision.hint });
        }

        let unset = entry.unset_config();
        let is_granted = self.is_user || decision.is_granted;

        // A value in a secret's place is a credential of the user, which no sandbox has.
        if !is_granted && let Some((secret, _)) = entry.replaced_secrets().next() {
            return Err(self.ungranted(name, &format!("the user's {secret}")));
        }
        let entry = &entry.resolved();
        if !is_granted && let Some(lacked) = self.lacks(entry) {
            return Err(self.ungranted(name, &lacked));
        }

        // A granted server gets the network that its entry asks for. Any other is confined to what
        // the caller has.
        let volumes = entry.volumes();
        let missing_folders = entry.missing_folders();
        let files = self.rules.files();
        let (policy, allow) = if !volumes.is_empty() && !files.is_empty() {
            // The caller must not reach a hidden or read-only file through a server either.
            let is_public = wants_all(entry);
            let allow = if is_public { Vec::new() } else { entry.hosts.clone() };
            (Policy::WithFiles { is_public, files: files.clone() }, allow)
        } else if entry.hosts.is_empty() {
            (Policy::Named("none".into()), Vec::new())
        } else if wants_all(entry) && is_granted {
            (Policy::Named("public".into()), Vec::new())
        } else if wants_all(entry) {
            let lasting =
                self.access.allowances.iter().filter(|allowance| allowance.expires_ms == 0);
            let allow = lasting.map(|allowance| allowance.pattern.clone()).collect();
            (Policy::Named(self.policy().into()), allow)
        } else if is_granted {
            (Policy::Minimal(Vec::new()), entry.hosts.clone())
        } else {
            let ranges = self.rules.denied_ranges().iter().map(Pattern::to_string).collect();
            (Policy::Minimal(ranges), entry.hosts.clone())
        };

        let limit = self.rules.limits().memory_mib.unwrap_or(u64::MAX);
        let memory_mib = entry.memory_mib.unwrap_or(MEMORY_MIB).min(limit);

        // A server that is not granted does without the optional secrets that the caller lacks.
        let mut optional_secrets = entry.optional_secrets.clone();
        optional_secrets.retain(|secret| is_granted || self.has_secret(secret));
        let withheld = entry.optional_secrets.iter().filter(|it| !optional_secrets.contains(it));
        let entry = entry.filled(&withheld.map(|name| (name.as_str(), None)).collect());

        // The plan has only the parts that affect the sandbox, so an edited description does not stop
        // a running server.
        let entry = Definition {
            image: entry.image,
            command: entry.command,
            user: entry.user,
            secrets: entry.secrets,
            optional_secrets,
            env: entry.env,
            disks: entry.disks,
            url: entry.url,
            transport: entry.transport,
            headers: entry.headers,
            ..Definition::default()
        };
        Ok((
            decision.rule,
            Plan {
                entry,
                unset,
                missing_folders,
                volumes,
                memory_mib,
                policy,
                allow,
                signed_in_ms: None,
            },
        ))
    }

    /// Describes a right that an entry needs and the caller does not have.
    fn lacks(&self, entry: &Definition) -> Option<String> {
        if let Some(secret) = entry.secrets.iter().find(|secret| !self.has_secret(secret)) {
            return Some(format!("the secret {secret}"));
        }

        // A disk holds what other callers have stored, and passes on what this one stores.
        if let Some(disk) = entry.disks.first() {
            return Some(format!("the disk {disk}"));
        }

        if !entry.volumes().is_empty() {
            return Some("a folder of the user".into());
        }

        if entry.hosts.is_empty() {
            return None;
        }
        if self.rules.is_closed() {
            return Some("a network".into());
        }
        if self.rules.limits().egress_bytes.is_some() {
            return Some("traffic that `egress_bytes` would not count".into());
        }

        // A server that wants any host gets the caller's own network, and so needs nothing more.
        if wants_all(entry) {
            return None;
        }
        let missing = entry.hosts.iter().find(|host| !self.covers(host))?;
        Some(format!("access to {missing}"))
    }

    fn has_secret(&self, name: &str) -> bool {
        self.access.secrets.iter().any(|own| own.name == name)
    }

    /// Returns whether the caller may reach everything that a pattern names.
    fn covers(&self, pattern: &str) -> bool {
        Pattern::parse(pattern).is_ok_and(|pattern| self.rules.covers(&pattern, self.access.now_ms))
    }
}

/// Returns whether an entry asks for any host, and so gets its caller's network.
fn wants_all(entry: &Definition) -> bool {
    entry.hosts.iter().any(|host| host == "*")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{ConfigValue, Folder, Grant};

    fn admit(document: &str, hosts: &[&str], secrets: &[&str]) -> Result<Plan, Denial> {
        let entry =
            Definition { hosts: owned(hosts), secrets: owned(secrets), ..Definition::default() };
        admit_entry(document, &entry)
    }

    fn owned(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    fn admit_entry(document: &str, entry: &Definition) -> Result<Plan, Denial> {
        rights(document).admit("api", entry, Some("get")).map(|(_, plan)| plan)
    }

    fn rights(document: &str) -> Rights {
        let access = v1::SandboxAccess {
            policy: "web".into(),
            document: document.into(),
            secrets: vec![v1::NamedSecret { name: "OWN".into(), spec: None }],
            ..Default::default()
        };
        Rights { rules: Rules::new(&access).unwrap(), access, is_user: false, sandbox: None }
    }

    const WEB: &str = "[egress]\nallow = ['a.example']\ndeny = ['192.0.2.0/24']\n";

    #[test]
    fn an_unnamed_server_gets_nothing_that_the_caller_lacks() {
        assert!(admit(WEB, &["b.example"], &[]).is_err());
        assert!(admit(WEB, &["a.example"], &["OTHER"]).is_err());
        assert!(admit(&format!("{WEB}[mcp]\nallow = ['*']"), &["b.example"], &[]).is_err());
        assert!(admit(&format!("{WEB}[limits]\negress_bytes = '1G'"), &["*"], &[]).is_err());
        let listed = admit(WEB, &["a.example:443"], &["OWN"]).unwrap();
        assert_eq!(listed.policy, Policy::Minimal(vec!["192.0.2.0/24".into()]));
        assert_eq!(admit(WEB, &["*"], &[]).unwrap().policy, Policy::Named("web".into()));
        assert_eq!(admit(WEB, &[], &[]).unwrap().policy, Policy::Named("none".into()));
    }

    #[test]
    fn an_address_a_package_a_disk_and_an_optional_secret_are_rights_too() {
        let granting = "[mcp]\nallow = ['api']";
        for entry in [
            Definition { url: Some("https://b.example/mcp".into()), ..Definition::default() },
            Definition { command: owned(&["npx", "a"]), ..Definition::default() },
            Definition { disks: owned(&["notes:/data"]), ..Definition::default() },
        ] {
            assert!(admit_entry(WEB, &entry).is_err(), "{entry:?}");
            assert!(admit_entry(granting, &entry).is_ok(), "{entry:?}");
        }

        let entry = Definition {
            optional_secrets: owned(&["OWN", "OTHER"]),
            command: owned(&["{{OWN}}", "{{OTHER}}"]),
            ..Definition::default()
        };
        let confined = admit_entry(WEB, &entry).unwrap().entry;
        assert_eq!(confined.optional_secrets, ["OWN"]);
        assert_eq!(confined.command, ["{{OWN}}"]);
        assert_eq!(admit_entry(granting, &entry).unwrap().entry, entry);
    }

    #[test]
    fn a_sign_in_needs_a_grant_and_replaces_the_secrets() {
        let headers = [("Authorization", "Bearer a"), ("X-Key", "{{OWN}}"), ("X-Team", "web")];
        let entry = Definition {
            url: Some("https://a.example/mcp".into()),
            secrets: owned(&["OWN"]),
            headers: headers.map(|(name, value)| (name.into(), value.into())).into(),
            ..Definition::default()
        };
        assert!(admit_entry(WEB, &entry).is_ok());
        assert!(rights(WEB).admit_signed_in("api", &entry, None, 1).is_err());

        let granting = rights("[mcp]\nallow = ['api/get']");
        assert!(granting.admit_signed_in("api", &entry, Some("put"), 1).is_err());
        let (_, plan) = granting.admit_signed_in("api", &entry, Some("get"), 1).unwrap();
        assert_eq!((plan.signed_in_ms, plan.entry.secrets.len()), (Some(1), 0));
        assert_eq!(plan.entry.headers.keys().collect::<Vec<_>>(), ["X-Team"]);
    }

    #[test]
    fn a_folder_needs_a_grant_and_keeps_the_callers_file_rules() {
        let grants = vec![Grant { path: "/notes".into(), read_only: true }];
        let folders = [("notes".into(), Folder { grants, ..Folder::default() })].into();
        let entry = Definition { folders, ..Definition::default() };
        assert!(admit_entry("[mcp]\nallow = ['*']", &entry).is_err());

        let plan = admit_entry("[mcp]\nallow = ['api']\n[files]\nhide = ['a']", &entry).unwrap();
        let files = Files { hide: owned(&["a"]), read_only: Vec::new() };
        assert_eq!(plan.policy, Policy::WithFiles { is_public: false, files });
        assert_eq!(plan.volumes, ["/notes:/notes:ro"]);
    }

    #[test]
    fn a_value_in_a_secrets_place_needs_a_grant() {
        let value = ConfigValue { value: Some("a".into()), ..ConfigValue::default() };
        let config = [("OWN".into(), value)].into();
        let entry = Definition { secrets: owned(&["OWN"]), config, ..Definition::default() };
        assert!(admit_entry(WEB, &entry).is_err());
        assert_eq!(admit_entry("[mcp]\nallow = ['api']", &entry).unwrap().entry.env["OWN"], "a");
    }

    #[test]
    fn a_named_server_gets_what_its_entry_lists() {
        let plan = admit("[mcp]\nallow = ['api/get']", &["b.example"], &["OTHER"]).unwrap();
        assert_eq!((plan.policy, plan.allow), (Policy::Minimal(vec![]), vec!["b.example".into()]));
    }
}
