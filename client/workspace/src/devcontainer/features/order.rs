//! The order in which features are installed, by the rounds of the specification. Pure.

use towline_sdk::human;

use super::{Feature, Location};
use crate::error::{Failure, Result};

/// Sorts features after those that they depend on. Where that leaves a choice, the ones in `first`
/// come first, in that order.
pub(super) fn sort(mut waiting: Vec<Feature>, first: &[Location]) -> Result<Vec<Feature>> {
    let mut sorted: Vec<Feature> = Vec::new();
    while !waiting.is_empty() {
        // Each round installs the ready features of the best rank. A feature that must wait has none.
        let ranks: Vec<_> = waiting
            .iter()
            .map(|feature| is_ready(feature, &sorted, &waiting).then(|| rank(feature, first)))
            .collect();
        let Some(best) = ranks.iter().flatten().min().copied() else {
            let ids: Vec<&str> = waiting.iter().map(|feature| &*feature.request.id).collect();
            let ids = human::excerpt(&ids.join(", "));
            return Err(Failure::usage(format!("these features wait for each other: {ids}")));
        };

        let mut ranks = ranks.into_iter();
        let mut round: Vec<_> =
            waiting.extract_if(.., |_| ranks.next() == Some(Some(best))).collect();
        round.sort_by_cached_key(sort_key);
        sorted.append(&mut round);
    }
    Ok(sorted)
}

/// Returns the position of a feature in `first`. The features that it does not name rank last.
fn rank(feature: &Feature, first: &[Location]) -> usize {
    first.iter().position(|location| feature.is_at(location)).unwrap_or(first.len())
}

/// Returns whether a feature can be installed now. `dependsOn` is a requirement, while `installsAfter`
/// applies only to features that are selected.
fn is_ready(feature: &Feature, installed: &[Feature], waiting: &[Feature]) -> bool {
    let has_dependencies = feature
        .depends_on
        .iter()
        .all(|needed| installed.iter().any(|other| other.request.is_same(needed)));
    has_dependencies
        && feature.installs_after.iter().all(|location| {
            installed.iter().any(|other| other.is_at(location))
                || !waiting.iter().any(|other| other.is_at(location))
        })
}

/// Sorts by identifier. A tag is compared only between the versions of one feature.
fn sort_key(feature: &Feature) -> impl Ord + use<> {
    let request = &feature.request;
    let name = match &request.location {
        Location::Registry(repository, _) => repository.clone(),
        Location::Folder(_) | Location::Url(_) => request.id.to_lowercase(),
    };
    (name, request.location.clone(), request.options.len(), request.options.clone())
}
