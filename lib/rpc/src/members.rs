//! Selection of the control plane member to call: the last one that answered, the leader named in a
//! redirect, or else the next known member.

use crate::status::RpcError;

/// Limit on known endpoints. The oldest is evicted first.
const KNOWN_MAX: usize = 16;

/// The known members of the control plane, and the one to call next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Members {
    endpoints: Vec<String>,
    current: usize,
    /// An address that no member advertises, such as a load balancer's.
    front: Option<String>,
    /// The number of times that `front` has failed, which selects the member to try instead.
    front_failures: usize,
}

impl Members {
    /// Creates a list of `host:port` endpoints that starts at `first`.
    pub fn new(first: &str, others: impl IntoIterator<Item = String>) -> Self {
        let mut members =
            Self { endpoints: vec![first.to_owned()], current: 0, front: None, front_failures: 0 };
        members.learn(others);
        members
    }

    /// Creates a list for a client that has logged in at `entry`. If that is not among the `advertised`
    /// addresses, it may be the only one that the client can reach, so every second attempt uses it.
    #[doc(hidden)] // internal
    pub fn reached_through(entry: &str, advertised: Vec<String>) -> Self {
        let front = Some(entry.to_owned()).filter(|entry| !advertised.contains(entry));
        Self { front, ..Self::new(entry, advertised) }
    }

    /// Returns whether a new connection to this address may lead to another member.
    #[doc(hidden)] // internal
    pub fn is_front(&self, endpoint: &str) -> bool {
        self.front.as_deref() == Some(endpoint)
    }

    /// Adds endpoints to the list.
    pub fn learn(&mut self, endpoints: impl IntoIterator<Item = String>) {
        for endpoint in endpoints {
            self.find_or_insert(&endpoint);
        }
    }

    /// Returns the endpoint to call next.
    pub fn current(&self) -> &str {
        &self.endpoints[self.current]
    }

    /// Selects `endpoint` for the next call. Returns whether the selection changed.
    pub fn prefer(&mut self, endpoint: &str) -> bool {
        let before = self.current().to_owned();
        self.current = self.find_or_insert(endpoint);
        before != endpoint
    }

    /// Returns the number of known members.
    pub fn count(&self) -> usize {
        self.endpoints.len()
    }

    /// Selects the next member after the current one returned `error`. Only redirects and
    /// connection failures change the selection.
    pub fn failed(&mut self, error: &RpcError) {
        self.current = match error {
            RpcError::Elsewhere { ask: Some(leader), .. } => self.find_or_insert(leader),
            RpcError::Elsewhere { ask: None, .. } | RpcError::Unreachable(_) => self.next(),
            _ => self.current,
        };
    }

    /// Returns the index of the endpoint to try after a failure. With a front, attempts alternate
    /// between it and the other members, which take turns.
    fn next(&mut self) -> usize {
        let skipped = match self.front.clone() {
            None => 0,
            Some(front) if front != self.current() => return self.find_or_insert(&front),
            Some(_) => {
                self.front_failures += 1;
                (self.front_failures - 1) % (self.count() - 1).max(1)
            }
        };
        (self.current + 1 + skipped) % self.count()
    }

    fn find_or_insert(&mut self, endpoint: &str) -> usize {
        if let Some(index) = self.endpoints.iter().position(|known| known == endpoint) {
            return index;
        }

        // Evict the oldest endpoint, or the second oldest if the oldest is the current one.
        if self.endpoints.len() == KNOWN_MAX {
            let oldest = usize::from(self.current == 0);
            self.endpoints.remove(oldest);
            self.current -= usize::from(self.current > oldest);
        }

        self.endpoints.push(endpoint.to_owned());
        self.endpoints.len() - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_balancer_alternates_with_each_member() {
        for (entry, expected) in [("L", "LaLbLcLa"), ("b", "bacbacba")] {
            let mut members =
                Members::reached_through(entry, ["a", "b", "c"].map(String::from).into());
            for endpoint in expected.chars() {
                assert_eq!(members.current(), endpoint.to_string());
                members.failed(&RpcError::Unreachable("gone".into()));
            }
        }
    }

    #[test]
    fn selection_follows_redirects_and_failures() {
        let mut members = Members::new("a:1", ["b:1", "a:1"].map(String::from));
        assert_eq!((members.current(), members.count()), ("a:1", 2));
        members.failed(&RpcError::refused("no room"));
        assert_eq!(members.current(), "a:1", "a rejection does not fail over");
        members.failed(&RpcError::Unreachable("gone".into()));
        assert_eq!(members.current(), "b:1");
        let not_leader = |ask: Option<&str>| RpcError::Elsewhere {
            reason: "no".into(),
            ask: ask.map(Into::into),
        };
        members.failed(&not_leader(Some("c:1")));
        assert_eq!(members.current(), "c:1");
        members.failed(&not_leader(None));
        assert_eq!(members.current(), "a:1");
        assert!(members.prefer("b:1") && !members.prefer("b:1"));
        members.learn((0..100).map(|n| format!("n{n}:1")));
        assert_eq!((members.current(), members.count()), ("b:1", KNOWN_MAX));
        assert!(members.endpoints.contains(&"n99:1".to_owned()), "the newest are known");
    }
}
