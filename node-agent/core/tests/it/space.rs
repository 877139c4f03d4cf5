//! The rules of garbage collection and disk pressure, with generated file systems.

use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use towline_node_core::space::{Amount, Class, Inventory, Item, Mark, Marks, RECENT_USE, Space};

const GIB: u64 = 1 << 30;
const PARTS: usize = 24;
const TOTAL: Amount = Amount { bytes: 10_000_000_000, inodes: 10_000 };

fn percent(share: u64) -> Amount {
    Amount { bytes: TOTAL.bytes / 100 * share, inodes: TOTAL.inodes / 100 * share }
}

fn amounts(limit: Amount) -> impl Strategy<Value = Amount> {
    (0..limit.bytes, 0..limit.inodes).prop_map(|(bytes, inodes)| Amount { bytes, inodes })
}

fn spaces() -> impl Strategy<Value = Space> {
    amounts(percent(30)).prop_map(|available| Space { total: TOTAL, available })
}

fn inventories() -> impl Strategy<Value = Inventory> {
    let class = select(vec![Class::Pinned, Class::Cache, Class::Cache, Class::Garbage]);
    let item = (class, 0..7200_u64, vec(0..PARTS, 1..4)).prop_map(|(class, idle, parts)| Item {
        class,
        idle: Duration::from_secs(idle),
        parts,
    });
    (vec(item, 0..16), vec(amounts(percent(5)), PARTS))
        .prop_map(|(items, parts)| Inventory { items, parts })
}

fn marks() -> impl Strategy<Value = Marks> {
    let mark = || (0..30_u8, 0..4 * GIB).prop_map(|(percent, at_most)| Mark { percent, at_most });
    (mark(), mark(), mark()).prop_map(|(pressure_below, collect_below, collect_until)| Marks {
        pressure_below,
        collect_below,
        collect_until,
    })
}

/// Returns the file system after a deletion, by marking and sweeping.
fn after(space: Space, inventory: &Inventory, deleted: &[usize]) -> Space {
    let is_used = |part, by_deleted| {
        let mut items = inventory.items.iter().enumerate();
        items.any(|(index, item)| {
            deleted.contains(&index) == by_deleted && item.parts.contains(&part)
        })
    };
    let freed = (0..PARTS).filter(|part| is_used(*part, true) && !is_used(*part, false));
    let available = freed.map(|part| inventory.parts[part]).fold(space.available, Amount::plus);
    Space { available, ..space }
}

fn is_hot(item: &Item) -> bool {
    item.class == Class::Cache && item.idle < RECENT_USE
}

fn unpinned(inventory: &Inventory) -> Vec<usize> {
    let all = 0..inventory.items.len();
    all.filter(|index| inventory.items[*index].class != Class::Pinned).collect()
}

proptest! {
    #[test]
    fn pinned_items_stay_and_the_others_go_in_order_of_use(
        marks in marks(), space in spaces(), inventory in inventories(),
        writes in vec(0..2 * GIB, 0..3),
    ) {
        let plan = marks.plan(space, &writes, &inventory);
        for deleted in plan.iter().map(|index| &inventory.items[*index]) {
            prop_assert_ne!(deleted.class, Class::Pinned);
            for index in unpinned(&inventory).into_iter().filter(|index| !plan.contains(index)) {
                let kept = &inventory.items[index];
                if is_hot(kept) == is_hot(deleted) {
                    prop_assert!(kept.idle <= deleted.idle);
                } else {
                    prop_assert!(is_hot(kept));
                }
            }
        }
    }

    #[test]
    fn no_work_is_refused_while_a_deletion_would_help(
        marks in marks(), space in spaces(), inventory in inventories(), write in 0..4 * GIB,
    ) {
        let best = after(space, &inventory, &unpinned(&inventory));
        prop_assert_eq!(best.available, space.available.plus(inventory.reclaimable(|_| true)));
        let result = after(space, &inventory, &marks.plan(space, &[write], &inventory));
        prop_assert_eq!(result.has_room(write), best.has_room(write));
        prop_assert_eq!(marks.has_pressure(result, true), marks.has_pressure(best, true));
        prop_assert!(marks.is_short(space) || !marks.has_pressure(space, true));
    }

    #[test]
    fn a_collection_runs_from_one_mark_to_the_other_and_no_further(
        space in spaces(), inventory in inventories(),
    ) {
        let marks = Marks::default();
        let plan = marks.plan(space, &[], &inventory);
        if space.available.covers(percent(15)) {
            prop_assert!(plan.is_empty());
        } else if !after(space, &inventory, &plan).available.covers(percent(20)) {
            let is_settled = |index: &usize| plan.contains(index) || is_hot(&inventory.items[*index]);
            prop_assert!(unpinned(&inventory).iter().all(is_settled));
        }
        if let Some((last, others)) = plan.split_last() {
            let before = after(space, &inventory, others);
            prop_assert!(!before.available.covers(percent(20)));
            prop_assert!(!is_hot(&inventory.items[*last]) || marks.has_pressure(before, true));
        }
    }

    #[test]
    fn a_write_that_cannot_fit_deletes_nothing(
        marks in marks(), space in spaces(), inventory in inventories(), write in 16 * GIB..,
    ) {
        let usual = marks.plan(space, &[], &inventory);
        prop_assert_eq!(marks.plan(space, &[write], &inventory), usual);
    }

    #[test]
    fn small_changes_do_not_make_pressure_flap(
        base in amounts(percent(10)), changes in vec(amounts(percent(2)), 1..40),
    ) {
        let mut had_pressure = false;
        for change in changes {
            let space = Space { total: TOTAL, available: base.plus(change) };
            let has_pressure = Marks::default().has_pressure(space, had_pressure);
            prop_assert_eq!(has_pressure, had_pressure || !space.available.covers(percent(5)));
            had_pressure = has_pressure;
        }
    }
}

#[test]
fn a_large_disk_that_is_mostly_full_is_not_short() {
    let amount = |gib: u64| Amount { bytes: gib * GIB, inodes: u64::MAX };
    let space = |gib| Space { total: amount(500), available: amount(gib) };
    assert!(!Marks::default().is_short(space(11)));
    assert!(!Marks::default().has_pressure(space(3), true));
}
