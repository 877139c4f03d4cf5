//! Which member of the control plane to ask: the one that answered last, the one that another says
//! leads, else the next that is known.

use crate::status::RpcError;

/// Endpoints that are kept in mind; the oldest is forgotten for a new one.
const KNOWN_MAX: usize = 16;

/// The members that somebody knows, and whom to ask now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Members {
    endpoints: Vec<String>,
    current: usize,
}

impl Members {
    /// The first is asked first; the others are `host:port`, too.
    pub fn new(first: &str, others: impl IntoIterator<Item = String>) -> Self {
        let mut members = Self { endpoints: vec![first.to_owned()], current: 0 };
        members.learn(others);
        members
    }

    /// Keeps more members in mind.
    pub fn learn(&mut self, endpoints: impl IntoIterator<Item = String>) {
        for endpoint in endpoints {
            self.place_of(&endpoint);
        }
    }

    /// Whom to ask.
    pub fn current(&self) -> &str {
        &self.endpoints[self.current]
    }

    /// This one is asked next; whether that is another than before.
    pub fn prefer(&mut self, endpoint: &str) -> bool {
        let before = self.current().to_owned();
        self.current = self.place_of(endpoint);
        before != endpoint
    }

    /// How many are known.
    pub fn count(&self) -> usize {
        self.endpoints.len()
    }

    /// The member that is asked now gave this error: says whom to ask next. A refusal is an answer,
    /// and changes nothing.
    pub fn failed(&mut self, error: &RpcError) {
        let next = (self.current + 1) % self.endpoints.len();
        self.current = match error {
            RpcError::Elsewhere { ask: Some(leader), .. } => self.place_of(leader),
            RpcError::Elsewhere { ask: None, .. } | RpcError::Unreachable(_) => next,
            _ => self.current,
        };
    }

    fn place_of(&mut self, endpoint: &str) -> usize {
        if let Some(found) = self.endpoints.iter().position(|known| known == endpoint) {
            return found;
        }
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
    fn whom_to_ask_follows_what_members_say() {
        let mut members = Members::new("a:1", ["b:1", "a:1"].map(String::from));
        assert_eq!((members.current(), members.count()), ("a:1", 2));
        members.failed(&RpcError::refused("no room"));
        assert_eq!(members.current(), "a:1", "a refusal is an answer");
        members.failed(&RpcError::Unreachable("gone".into()));
        assert_eq!(members.current(), "b:1");
        let elsewhere = |ask: Option<&str>| RpcError::Elsewhere {
            reason: "no".into(),
            ask: ask.map(Into::into),
        };
        members.failed(&elsewhere(Some("c:1")));
        assert_eq!(members.current(), "c:1");
        members.failed(&elsewhere(None));
        assert_eq!(members.current(), "a:1");
        assert!(members.prefer("b:1") && !members.prefer("b:1"));
        members.learn((0..100).map(|n| format!("n{n}:1")));
        assert_eq!((members.current(), members.count()), ("b:1", KNOWN_MAX));
        assert!(members.endpoints.contains(&"n99:1".to_owned()), "the newest are known");
    }
}
