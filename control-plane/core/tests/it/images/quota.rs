//! Unnamed uploads under a disk quota.

use proptest::prelude::*;
use towline_proto::reason::Reason;

use super::{MIB, Tenants};

#[test]
fn an_upload_counts_once_until_it_is_named_or_expires() {
    let mut tenants = Tenants::new();
    tenants.limit_disk(500);
    for number in [1, 2, 2] {
        tenants.upload("ada", number, 200 * MIB).unwrap();
    }
    tenants.upload("bob", 4, 900 * MIB).unwrap();
    assert_eq!((tenants.used_mib(), tenants.versions()), (400, (26, 25)));
    let refusal = tenants.upload("ada", 3, 200 * MIB).unwrap_err();
    assert_eq!(refusal.reason, Reason::OverQuota);
    assert!(refusal.message.contains("unnamed image uploads"), "{refusal}");
    assert!(tenants.is_unused(3) && !tenants.is_unused(2));

    tenants.put("ada", "a:1", 1, false).unwrap();
    assert_eq!(tenants.used_mib(), 400);
    assert_eq!(tenants.create("ada", "a:1").unwrap_err().reason, Reason::OverQuota);
    tenants.pass_an_hour();
    assert_eq!(tenants.used_mib(), 200);
    assert!(tenants.is_unused(2));
}

#[test]
fn a_full_project_can_pull_again_and_replace_but_not_add() {
    for quota in [200, 50] {
        let mut tenants = Tenants::new();
        tenants.import("ada", "a:1", 1).unwrap();
        tenants.limit_disk(quota);
        tenants.import("ada", "a:1", 1).unwrap();
        tenants.import("ada", "a:1", 2).unwrap();
        assert_eq!(tenants.import("ada", "b:1", 3).unwrap_err().reason, Reason::OverQuota);
        assert_eq!(tenants.used_mib(), 200);
        assert_eq!([1, 2, 3].map(|number| tenants.is_unused(number)), [true, false, true]);
    }
}

#[test]
fn nothing_is_charged_beside_a_member_of_the_previous_version() {
    let mut tenants = Tenants::new();
    tenants.limit_disk(300);
    tenants.0.with_member_of_version(25);
    tenants.upload("ada", 1, 900 * MIB).unwrap();
    tenants.import("ada", "a:1", 2).unwrap();
    assert_eq!((tenants.used_mib(), tenants.versions()), (200, (13, 12)));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn all_that_nodes_must_keep_is_counted_and_bounded(
        steps in prop::collection::vec((0..5, 1..8u32, "[abc]"), 0..40),
    ) {
        const QUOTA: u64 = 12;
        let mut tenants = Tenants::new();
        tenants.limit_disk(QUOTA);
        let mut largest = 0;
        // An image's number is its size in MiB.
        for (action, number, name) in steps {
            let _ = match action {
                0 | 1 => tenants.upload("ada", number, u64::from(number) * MIB).map(drop),
                2 | 3 => tenants.put("ada", &name, number, false),
                _ => tenants.delete("ada", &name, None),
            };
            let named = tenants.0.core.state().images.iter().map(|image| image.bytes / MIB);
            let named: std::collections::BTreeSet<u64> = named.collect();
            largest = named.iter().copied().fold(largest, u64::max);
            let kept: u64 = (1..8).filter(|number| !tenants.is_unused(*number)).map(u64::from).sum();
            prop_assert_eq!(tenants.used_mib(), kept);
            prop_assert!(kept <= QUOTA + largest && named.iter().sum::<u64>() <= QUOTA);
        }
    }
}
