//! Everything that a node stores. A folder that is not listed here counts as `other` in `tow df`.
//!
//! The manual's table says for each kind who owns it, whether it is the only copy, what bounds it and
//! what ends it. A test keeps the two lists the same, so that no kind is added without those answers.

use towline_proto::v1::SpaceKind;

/// One kind of stored data.
pub(super) struct Kind {
    pub(super) in_data_dir: &'static [&'static str],
    pub(super) in_cache_dir: &'static [&'static str],
    /// Its row in `tow df`.
    pub(super) counts_as: SpaceKind,
}

const fn in_data_dir(folders: &'static [&'static str], counts_as: SpaceKind) -> Kind {
    Kind { in_data_dir: folders, in_cache_dir: &[], counts_as }
}

const fn in_cache_dir(folders: &'static [&'static str], counts_as: SpaceKind) -> Kind {
    Kind { in_data_dir: &[], in_cache_dir: folders, counts_as }
}

/// A file that several folders link to counts for the first of them.
pub(super) const KINDS: &[Kind] = &[
    in_data_dir(&["events"], SpaceKind::Logs),
    in_data_dir(&[crate::guest::hot_layers::FOLDER], SpaceKind::Images),
    in_cache_dir(&["images/laptops"], SpaceKind::Images),
    in_cache_dir(&["images"], SpaceKind::Images),
    in_data_dir(&["sandboxes"], SpaceKind::Sandboxes),
    in_data_dir(&["ready", "forks"], SpaceKind::Sandboxes),
    in_cache_dir(&["kernels", "initramfs"], SpaceKind::Kernels),
    in_data_dir(&[crate::sandbox::start_snapshots::FOLDER], SpaceKind::Templates),
    in_cache_dir(&["templates", "disks"], SpaceKind::Templates),
    in_data_dir(&[crate::tunnel::chunks::FOLDER], SpaceKind::Chunks),
    in_data_dir(&["checkpoints"], SpaceKind::Checkpoints),
    in_data_dir(&["standby"], SpaceKind::Checkpoints),
    in_data_dir(&["displaced"], SpaceKind::Checkpoints),
    in_data_dir(&["scanner"], SpaceKind::Other),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_states_the_owner_the_bound_and_the_end_of_each_kind() {
        let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/stored-data.md");
        let manual = std::fs::read_to_string(manual).unwrap();

        for kind in KINDS {
            let in_data = kind.in_data_dir.iter().map(|name| format!("`DATA/{name}`"));
            for path in
                in_data.chain(kind.in_cache_dir.iter().map(|name| format!("`CACHE/{name}`")))
            {
                let row = manual.lines().find(|line| line.starts_with('|') && line.contains(&path));
                let cells =
                    row.unwrap_or_default().split('|').filter(|cell| !cell.trim().is_empty());
                assert_eq!(cells.count(), 5, "{path}");
            }
        }
    }
}
