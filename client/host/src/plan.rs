//! Decides which cluster the hosts belong to, and names contexts and nodes. This module does no IO.

use std::net::IpAddr;

use towline_rpc::identity::NAME_MAX;
use towline_sdk::config::EMBEDDED;
use towline_sdk::ssh_routes::SshDestination;
use towline_workspace::error::Failure;

/// A machine on the command line.
#[derive(Debug, Clone)]
pub(crate) struct Host {
    pub(crate) destination: SshDestination,
    pub(crate) has_member: bool,
    /// The cluster of its member, once that has founded one.
    pub(crate) member_of: Option<String>,
    /// The cluster of its node, once that has enrolled.
    pub(crate) node_of: Option<String>,
}

/// One of the user's contexts.
#[derive(Debug, Clone)]
pub(crate) struct Known {
    pub(crate) name: String,
    pub(crate) cluster: String,
    /// The member's machine, if `tow up --host` made the context.
    pub(crate) member: Option<SshDestination>,
    pub(crate) is_selected: bool,
}

impl Known {
    /// Returns the index of the host on which this context expects the member.
    fn member_among(&self, hosts: &[Host]) -> Option<usize> {
        hosts.iter().position(|host| self.member.as_ref() == Some(&host.destination))
    }
}

/// The cluster that the hosts are set up for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) context: String,
    /// The index of the host that has or gets the member. Otherwise the context leads to it.
    pub(crate) member: Option<usize>,
}

/// Chooses the cluster. `named` is the context on the command line. There is at least one host.
///
/// The machines' own state comes first, then the named or selected context. A cluster is founded only
/// if neither leads to one.
pub(crate) fn choose(
    hosts: &[Host],
    contexts: &[Known],
    named: Option<&str>,
) -> Result<Plan, Failure> {
    let existing = hosts.iter().position(|host| host.has_member);
    let known = match named {
        Some(name) => contexts.iter().find(|known| known.name == name),
        None => infer_context(hosts, contexts, existing),
    };

    let member = match (existing, known) {
        (Some(at), _) => Some(at),
        // If the context expects the member on one of these hosts, that machine was erased, and
        // founds a new cluster.
        (None, Some(known)) => known.member_among(hosts),
        (None, None) => Some(0),
    };
    let cluster = match member {
        Some(at) => hosts[at].member_of.as_ref(),
        None => known.map(|known| &known.cluster),
    };

    // Refuse to overwrite or extend a context that was made in another way, or for other machines.
    if let Some(known) = known {
        let is_usable = match member {
            Some(_) => Some(&known.cluster) == cluster || known.member_among(hosts) == member,
            None => known.member.is_some(),
        };
        if !is_usable {
            let refusal =
                format!("`tow up --host` did not make context `{}` for these machines", known.name);
            return Err(Failure::new(refusal).hint("choose a new context with --name"));
        }
    }

    for (at, host) in hosts.iter().enumerate() {
        let has_other_member = host.has_member
            && Some(at) != member
            && (host.member_of.is_none() || host.member_of.as_ref() != cluster);
        let has_other_node = host.node_of.is_some() && host.node_of.as_ref() != cluster;
        if has_other_member || has_other_node {
            let host = &host.destination;
            return Err(Failure::new(format!("{host} belongs to another cluster")).hint(format!(
                "name it together with that cluster's first machine only, or erase it with `tow down --host {host} --purge`"
            )));
        }
    }

    let context = match named.or(known.map(|known| known.name.as_str())) {
        Some(name) => name.to_owned(),
        None => {
            let host = host_of(&hosts[member.unwrap_or(0)].destination);
            free_name(&host, |name| {
                name == EMBEDDED || contexts.iter().any(|known| known.name == name)
            })
        }
    };
    Ok(Plan { context, member })
}

/// Finds the context for a command that names none. `existing` is the host that has a member.
fn infer_context<'a>(
    hosts: &[Host],
    contexts: &'a [Known],
    existing: Option<usize>,
) -> Option<&'a Known> {
    // The best match is a context of the cluster that the machines belong to.
    let cluster_on_hosts = match existing {
        Some(at) => hosts[at].member_of.as_ref(),
        None => hosts.iter().find_map(|host| host.node_of.as_ref()),
    };
    let by_cluster = find_own(contexts, |known| Some(&known.cluster) == cluster_on_hosts);

    // The next best expects its member on one of the machines.
    let by_member = find_own(contexts, |known| {
        known.member_among(hosts).is_some_and(|at| existing.is_none_or(|member| member == at))
    });

    // Otherwise, machines without a member join the selected context's cluster.
    let selected = find_own(contexts, |known| known.is_selected && existing.is_none());

    by_cluster.or(by_member).or(selected)
}

/// Returns a wanted context that `tow up --host` has made, preferably the selected one.
fn find_own(contexts: &[Known], is_wanted: impl Fn(&Known) -> bool) -> Option<&Known> {
    contexts
        .iter()
        .filter(|known| known.member.is_some() && is_wanted(known))
        .max_by_key(|known| known.is_selected)
}

/// Returns a destination without its user and port.
fn host_of(destination: &SshDestination) -> String {
    let text = destination.to_string();
    let url = text.strip_prefix("ssh://");
    let mut host = url.unwrap_or(&text).rsplit('@').next().unwrap_or_default();

    // Only a URL can have a port. A colon inside brackets belongs to an IPv6 address.
    if url.is_some()
        && !host.ends_with(']')
        && let Some((name, _port)) = host.rsplit_once(':')
    {
        host = name;
    }
    host.trim_matches(['[', ']']).to_owned()
}

/// Derives a valid name from a host name or address, with a number if it is taken.
pub(crate) fn free_name(host: &str, is_taken: impl Fn(&str) -> bool) -> String {
    let first =
        if host.parse::<IpAddr>().is_ok() { host } else { host.split('.').next().unwrap_or(host) };
    let plain = first.replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "-");
    let plain = plain.trim_start_matches(['.', '_', '-']);
    let stem = if plain.is_empty() { "host" } else { &plain[..plain.len().min(NAME_MAX - 8)] };

    let numbered = (2..).map(|number: u32| format!("{stem}-{number}"));
    std::iter::once(stem.to_owned())
        .chain(numbered)
        .find(|name| !is_taken(name))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use towline_rpc::identity::check_name;

    use super::*;

    fn host(name: &str, member: Option<Option<&str>>, node_of: Option<&str>) -> Host {
        let member_of = member.flatten().map(str::to_owned);
        let node_of = node_of.map(str::to_owned);
        Host {
            destination: name.parse().unwrap(),
            has_member: member.is_some(),
            member_of,
            node_of,
        }
    }

    fn known(name: &str, cluster: &str, member: Option<&str>, is_selected: bool) -> Known {
        let member = member.map(|member| member.parse().unwrap());
        Known { name: name.into(), cluster: cluster.into(), member, is_selected }
    }

    fn plan(context: &str, member: Option<usize>) -> Plan {
        Plan { context: context.into(), member }
    }

    #[test]
    fn a_new_host_joins_the_selected_cluster_only_if_this_command_made_it() {
        let new = [host("me@b.example", None, None)];
        let ours = [known("a", "x", Some("a"), true)];
        assert_eq!(choose(&new, &[], None).unwrap(), plan("b", Some(0)));
        assert_eq!(choose(&new, &ours, None).unwrap(), plan("a", None));
        assert_eq!(choose(&new, &ours, Some("other")).unwrap(), plan("other", Some(0)));
        let theirs = [known("b", "x", None, true)];
        assert_eq!(choose(&new, &theirs, None).unwrap(), plan("b-2", Some(0)));
        assert!(choose(&new, &theirs, Some("b")).is_err());
    }

    #[test]
    fn the_machines_decide_before_the_selected_context() {
        let contexts = [known("a", "x", Some("a"), false), known("c", "y", Some("c"), true)];
        let member = host("alias", Some(Some("x")), Some("x"));
        let node = host("b", None, Some("x"));
        let both = [node, member];
        assert_eq!(choose(&both, &contexts, None).unwrap(), plan("a", Some(1)));
        assert_eq!(choose(&both[..1], &contexts, None).unwrap(), plan("a", None));
        assert_eq!(choose(&both, &[], None).unwrap(), plan("alias", Some(1)));
        assert!(choose(&both[..1], &[], None).is_err());
        assert_eq!(choose(&[host("a", None, None)], &contexts, None).unwrap(), plan("a", Some(0)));
    }

    #[test]
    fn no_state_leads_to_a_second_member_or_takes_over_a_node_or_context() {
        let states = |name| {
            let members = [None, Some(None), Some(Some("x")), Some(Some("y"))];
            members.into_iter().flat_map(move |member| {
                [None, Some("x"), Some("y")].map(|node| host(name, member, node))
            })
        };
        let mut configurations = vec![Vec::new()];
        for member in [None, Some("a"), Some("b"), Some("c")] {
            configurations.extend(
                [false, true].map(|is_selected| vec![known("k", "x", member, is_selected)]),
            );
        }
        for hosts in
            states("a").flat_map(|first| states("b").map(move |second| [first.clone(), second]))
        {
            for contexts in &configurations {
                for named in [None, Some("k"), Some("new")] {
                    let Ok(plan) = choose(&hosts, contexts, named) else { continue };
                    let case = format!("{hosts:?} {contexts:?} {named:?} {plan:?}");
                    let cluster =
                        plan.member.map_or(Some("x"), |at| hosts[at].member_of.as_deref());
                    for (at, host) in hosts.iter().enumerate() {
                        let is_alias = cluster.is_some() && host.member_of.as_deref() == cluster;
                        assert!(!host.has_member || plan.member == Some(at) || is_alias, "{case}");
                        assert!(
                            host.node_of.is_none() || host.node_of.as_deref() == cluster,
                            "{case}"
                        );
                    }
                    if let Some(known) = contexts.iter().find(|known| known.name == plan.context) {
                        let machine = plan.member.map(|at| &hosts[at].destination);
                        assert!(cluster == Some("x") || known.member.as_ref() == machine, "{case}");
                    }
                }
            }
        }
    }

    #[test]
    fn every_host_gives_a_valid_name() {
        for (destination, name) in [
            ("me@gpu.example", "gpu"),
            ("ssh://me@10.0.0.5:2222", "10.0.0.5"),
            ("ssh://[fd00::5]", "fd00--5"),
            ("me@fd00::5", "fd00--5"),
        ] {
            assert_eq!(free_name(&host_of(&destination.parse().unwrap()), |_| false), name);
        }
        for host in ["", "(none)", "é", "_", ".a", &"a".repeat(300)] {
            let first = free_name(host, |_| false);
            let second = free_name(host, |name| name == first);
            assert!(check_name(&first).is_ok() && check_name(&second).is_ok() && first != second);
        }
    }
}
