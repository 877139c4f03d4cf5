//! The reasons why a node can never serve a GPU request, even when it is empty.

use std::collections::BTreeSet;

use towline_proto::v1::{Gpu, GpuRequest, Isolation, Node};

use super::{describe, has_model, is_offered, is_wanted};

/// The obstacle on one node. A later variant is a nearer miss.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mismatch {
    NoGpus,
    OtherModels,
    /// Every GPU of an acceptable model has a problem.
    Unhealthy,
    NotShared,
    /// The node has only this many eligible GPUs.
    TooFew(usize),
    OtherIsolation,
}

impl Mismatch {
    /// Returns the obstacle to `request` on a node, if there is one.
    pub(crate) fn of(node: &Node, isolation: Isolation, request: &GpuRequest) -> Option<Self> {
        let eligible = node.gpus.iter().filter(|gpu| is_wanted(gpu, request)).count();
        if eligible >= usize::try_from(request.count.max(1)).unwrap_or(usize::MAX) {
            let passes = node.drivers.iter().any(|it| it.gpu && it.isolation() == isolation);
            return if passes { None } else { Some(Self::OtherIsolation) };
        }

        Some(if eligible > 0 {
            Self::TooFew(eligible)
        } else if present(node).any(|gpu| has_model(gpu, request) && is_offered(gpu)) {
            Self::NotShared
        } else if present(node).any(|gpu| has_model(gpu, request)) {
            Self::Unhealthy
        } else if present(node).next().is_some() {
            Self::OtherModels
        } else {
            Self::NoGpus
        })
    }

    /// Describes the obstacle as a predicate of the node: "has no GPUs".
    pub(crate) fn reason(self, node: &Node, request: &GpuRequest) -> String {
        let requested = describe(request);
        let problem = present(node).find(|gpu| has_model(gpu, request) && !is_offered(gpu));
        let problem = problem.map(|gpu| format!("{} is unhealthy: {}", gpu.id, gpu.problem));
        let problem = problem.map(|text| format!(" ({text})")).unwrap_or_default();

        match self {
            Self::NoGpus => "has no GPUs".to_owned(),
            Self::OtherModels => {
                let models: BTreeSet<&str> = present(node).map(|gpu| gpu.model.as_str()).collect();
                let models = models.into_iter().collect::<Vec<_>>().join(", ");
                format!("has other GPUs ({models}); {requested} requested")
            }
            Self::Unhealthy => format!("has no healthy matching GPU{problem}"),
            Self::NotShared => format!("does not share its GPUs; {requested} requested"),
            Self::TooFew(1) => format!("has only 1 matching GPU{problem}; {requested} requested"),
            Self::TooFew(count) => {
                format!("has only {count} matching GPUs{problem}; {requested} requested")
            }
            Self::OtherIsolation => match isolation_for_gpus(node) {
                Some(name) => format!("offers its GPUs only with isolation `{name}`"),
                None => "cannot pass its GPUs to sandboxes".to_owned(),
            },
        }
    }

    /// Returns the next step.
    pub(crate) fn hint(self, node: &Node) -> String {
        match (self, isolation_for_gpus(node)) {
            (Self::NoGpus, _) => "use a node with GPUs".to_owned(),
            (Self::OtherModels, _) => "request another model".to_owned(),
            (Self::NotShared, _) => "request a whole GPU".to_owned(),
            (Self::TooFew(count), _) => format!("request at most {count}"),
            (Self::OtherIsolation, Some(name)) => format!("use isolation `{name}`"),
            (Self::Unhealthy | Self::OtherIsolation, _) => {
                "ask an operator to check the node".to_owned()
            }
        }
    }
}

fn present(node: &Node) -> impl Iterator<Item = &Gpu> {
    node.gpus.iter().filter(|gpu| !gpu.gone)
}

/// Returns the name of the isolation under which a node offers its GPUs.
fn isolation_for_gpus(node: &Node) -> Option<&'static str> {
    node.drivers.iter().find(|driver| driver.gpu).map(|driver| match driver.isolation() {
        Isolation::Process => "process",
        Isolation::Vm | Isolation::Unspecified => "vm",
    })
}
