//! Decides whether a migrated image behaves like its original. Pure.

use serde::Serialize;

use crate::trial::behaviour::{Answer, Behaviour, counterpart};

/// An image and what it did.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Sample {
    /// The stored size of the image.
    pub bytes: u64,
    /// The observations.
    #[serde(flatten)]
    pub behaviour: Behaviour,
}

/// The result of running both images.
#[derive(Debug, Clone, Serialize)]
pub struct Comparison {
    /// The original.
    pub original: Sample,
    /// The migrated image.
    pub migrated: Sample,
    /// The ways in which the migrated image does worse. Any of them fails the migration.
    pub differences: Vec<String>,
    /// Changes that may be harmless, and the reasons why the comparison proves little.
    pub doubts: Vec<String>,
}

impl Comparison {
    pub(super) fn of(original: Sample, migrated: Sample) -> Self {
        let mut differences = Vec::new();
        let mut doubts = Vec::new();
        compare(&original.behaviour, &migrated.behaviour, &mut differences, &mut doubts);
        Self { original, migrated, differences, doubts }
    }

    /// Describes what both images do, if they agree.
    pub fn agreement(&self) -> String {
        let migrated = &self.migrated.behaviour;
        let ports: Vec<String> = migrated.ports.iter().map(u16::to_string).collect();
        let answered = migrated.answers.iter().filter(|it| it.status.is_some()).count();
        match migrated.exit_code {
            Some(code) => format!("exits with {code}"),
            None if ports.is_empty() => "keeps running".to_owned(),
            None if answered == 0 => format!("listens on port {}", ports.join(", ")),
            None => {
                format!("listens on port {}, and answers {answered} requests", ports.join(", "))
            }
        }
    }
}

fn compare(
    original: &Behaviour,
    migrated: &Behaviour,
    differences: &mut Vec<String>,
    doubts: &mut Vec<String>,
) {
    if original.exit_code != migrated.exit_code {
        let text = format!("it {}, but the original {}", fate(migrated), fate(original));
        // An image that works where its original fails is not worse.
        let is_better = original.exit_code.is_some_and(|it| it != 0)
            && migrated.exit_code.is_none_or(|it| it == 0);
        if is_better { doubts } else { differences }.push(text);
        return;
    }

    match original.exit_code {
        Some(0) if original.output != migrated.output => {
            doubts.push("it prints something else than the original".to_owned());
        }
        Some(code @ (..0 | 1..)) => doubts.push(format!(
            "the original exits with {code} too, so the comparison proves little: use --test"
        )),
        None if original.ports.is_empty() => doubts.push(
            "the original listens on no port, so the comparison proves little: use --test".into(),
        ),
        _ => {}
    }
    if original.exit_code.is_some() {
        return;
    }

    for &port in &original.ports {
        let Some(new_port) = counterpart(&migrated.ports, port) else {
            differences.push(format!("it does not listen on port {port}"));
            continue;
        };

        for old in original.answers.iter().filter(|it| it.port == port && it.status.is_some()) {
            let new = migrated.answers.iter().find(|it| it.port == new_port && it.path == old.path);
            let new = new.cloned().unwrap_or_default();
            let request = format!("GET {} on port {new_port}", old.path);
            if (new.status, &new.content_type) != (old.status, &old.content_type) {
                differences.push(format!("{request} gives {}, not {}", shown(&new), shown(old)));
            } else if old.body.is_some() && old.body != new.body {
                // Bodies often name the host, the user or a version.
                doubts.push(format!("{request} gives another body than the original"));
            }
        }
    }

    match (original.healthy, migrated.healthy) {
        (Some(true), Some(false)) => differences.push("its health check fails".to_owned()),
        (Some(_), None) => doubts.push("it has no health check, unlike the original".to_owned()),
        _ => {}
    }
}

fn fate(behaviour: &Behaviour) -> String {
    behaviour.exit_code.map_or_else(|| "keeps running".into(), |code| format!("exits with {code}"))
}

fn shown(answer: &Answer) -> String {
    match answer.status {
        Some(status) => format!("{status} {}", answer.content_type).trim_end().to_owned(),
        None => "no answer".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(port: u16, status: u16, body: &str) -> Behaviour {
        let body = Some(body.into());
        let answer =
            Answer { port, path: "/".into(), status: Some(status), body, ..Answer::default() };
        Behaviour { ports: vec![port], answers: vec![answer], ..Behaviour::default() }
    }

    fn exited(code: i32) -> Behaviour {
        Behaviour { exit_code: Some(code), ..Behaviour::default() }
    }

    #[test]
    fn only_a_worse_behaviour_is_a_difference() {
        let checked = |healthy| Behaviour { healthy: Some(healthy), ..server(80, 200, "a") };
        for (original, migrated, expected) in [
            (server(80, 200, "a"), server(8080, 200, "a"), (0, 0)),
            (server(80, 200, "a"), server(80, 200, "b"), (0, 1)),
            (server(80, 200, "a"), server(80, 500, "a"), (1, 0)),
            (server(80, 200, "a"), server(81, 200, "a"), (1, 0)),
            (server(80, 200, "a"), exited(0), (1, 0)),
            (checked(true), checked(false), (1, 0)),
            (checked(false), checked(false), (0, 0)),
            (exited(0), exited(0), (0, 0)),
            (exited(0), Behaviour::default(), (1, 0)),
            (exited(1), exited(1), (0, 1)),
            (exited(1), exited(127), (1, 0)),
            (exited(1), server(80, 200, "a"), (0, 1)),
            (Behaviour::default(), Behaviour::default(), (0, 1)),
        ] {
            let sample = |behaviour| Sample { bytes: 0, behaviour };
            let comparison = Comparison::of(sample(original), sample(migrated));
            let counts = (comparison.differences.len(), comparison.doubts.len());
            assert_eq!(counts, expected, "{comparison:?}");
        }
    }
}
