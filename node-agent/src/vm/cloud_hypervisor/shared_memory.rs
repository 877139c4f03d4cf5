//! Edits a snapshot's state and configuration, so that clones map its memory file privately.
//!
//! Cloud Hypervisor v53 has no such restore mode. But it maps the backing file of a memory zone
//! privately, with read access only, and then copies just the ranges that the saved state lists.
//! So the memory file becomes the backing file, and the list is emptied.
//!
//! A VMM wrote both documents, so they may have any shape.

use serde::Deserialize;
use serde_json::{Value, json};

/// The id of the only zone of a VM that was created without zones.
const ZONE: &str = "mem0";
/// The location of the memory manager's state, which is JSON within a string.
const MEMORY_STATE: &str = "/snapshots/memory-manager/snapshot_data/state";

/// A range of guest memory. The memory file holds the ranges in order, without gaps.
#[derive(Debug, Deserialize)]
struct Range {
    gpa: u64,
    length: u64,
}

/// Returns the state with which each region is mapped from its offset in the memory file. Returns
/// `None` unless that file holds exactly the regions of the one zone.
pub(super) fn mapped_state(mut state: Value, file_bytes: u64) -> Option<Value> {
    let text = state.pointer_mut(MEMORY_STATE)?;
    let mut memory: Value = serde_json::from_str(text.as_str()?).ok()?;
    let ranges = std::mem::replace(memory.pointer_mut("/memory_ranges/data")?, json!([]));
    let ranges: Vec<Range> = serde_json::from_value(ranges).ok()?;

    let regions = memory.get_mut("guest_ram_mappings")?.as_array_mut()?;
    let mut offset = 0_u64;
    for (region, range) in regions.iter_mut().zip(&ranges) {
        let is_saved = region["gpa"] == range.gpa && region["size"] == range.length;
        if !is_saved || region["zone_id"] != ZONE || region["virtio_mem"] != false {
            return None;
        }
        *region.get_mut("file_offset")? = offset.into();
        offset = offset.checked_add(range.length)?;
    }

    let is_complete = regions.len() == ranges.len() && offset == file_bytes;
    *text = memory.to_string().into();
    is_complete.then_some(state)
}

/// Backs a configuration's memory by this file, or else by a memfd. The snapshot of a
/// mapped clone names the file of an earlier fork, which is gone.
pub(super) fn set_backing_file(config: &mut Value, file: Option<&str>) -> Option<()> {
    let zone_size = config.pointer("/memory/zones/0/size");
    let size = zone_size.or(config.pointer("/memory/size"))?.as_u64()?;
    *config.get_mut("memory")? = match file {
        // With huge pages, each fault would read megabytes of the file, holes included.
        Some(file) => {
            json!({"size": 0, "thp": false, "zones": [{"id": ZONE, "size": size, "file": file}]})
        }
        None => json!({"size": size, "shared": true}),
    };
    Some(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::snapshot;
    use super::*;

    const GIB: u64 = 1 << 30;

    /// Returns the memory state of a VM with 5 GiB, which the hole below 4 GiB splits.
    fn memory() -> Value {
        let parts = [(0, 3 * GIB), (4 * GIB, 2 * GIB)];
        let ranges = parts.map(|(gpa, length)| json!({"gpa": gpa, "length": length}));
        let regions = parts.map(|(gpa, size)| {
            json!({"gpa": gpa, "size": size, "zone_id": "mem0", "virtio_mem": false, "file_offset": 0})
        });
        json!({"memory_ranges": {"data": ranges}, "guest_ram_mappings": regions, "boot_ram": 5 * GIB})
    }

    fn state(memory: &Value) -> Value {
        let manager = json!({"snapshot_data": {"state": memory.to_string()}});
        json!({"snapshots": {"memory-manager": manager, "cpu-manager": {}}})
    }

    #[test]
    fn regions_are_mapped_from_their_offsets_and_not_copied() {
        let mut expected = memory();
        expected["memory_ranges"]["data"] = json!([]);
        expected["guest_ram_mappings"][1]["file_offset"] = (3 * GIB).into();
        assert_eq!(mapped_state(state(&memory()), 5 * GIB), Some(state(&expected)));
    }

    #[test]
    fn only_the_clones_of_a_shared_snapshot_map_its_file() {
        let saved = tempfile::tempdir().unwrap();
        let vm = tempfile::tempdir().unwrap();
        let file = saved.path().canonicalize().unwrap().join("memory-ranges");
        let config = json!({"disks": [], "memory": {"size": 5 * GIB, "shared": true}});
        let state = state(&memory());
        fs::write(saved.path().join("config.json"), config.to_string()).unwrap();
        fs::write(saved.path().join("state.json"), state.to_string()).unwrap();
        let clone = || {
            let own = snapshot::clone_dir(saved.path(), vm.path(), &[]).unwrap();
            ["config.json", "state.json"].map(|name| {
                serde_json::from_slice::<Value>(&fs::read(own.path().join(name)).unwrap()).unwrap()
            })
        };
        let memory = fs::File::create(&file).unwrap();
        snapshot::share(saved.path()).unwrap_err();
        assert_eq!(clone(), [config, state.clone()]);

        memory.set_len(5 * GIB).unwrap();
        snapshot::share(saved.path()).unwrap();
        let [config, mapped] = clone();
        assert_eq!(config["memory"]["zones"][0]["file"], json!(file));
        assert_eq!(Some(mapped), mapped_state(state, 5 * GIB));
    }

    #[test]
    fn an_unknown_layout_is_not_mapped() {
        assert_eq!(mapped_state(state(&memory()), 5 * GIB + 4096), None);
        for (field, value) in [
            ("", json!("text")),
            ("/memory_ranges/data", json!([{"gpa": 0, "length": 3 * GIB}])),
            ("/memory_ranges/data/1/gpa", json!(3 * GIB)),
            ("/guest_ram_mappings/1", json!(7)),
            ("/guest_ram_mappings/1/zone_id", json!("mem1")),
            ("/guest_ram_mappings/1/virtio_mem", json!(true)),
        ] {
            let mut memory = memory();
            *memory.pointer_mut(field).unwrap() = value;
            for file_bytes in [3 * GIB, 5 * GIB] {
                assert_eq!(mapped_state(state(&memory), file_bytes), None, "{field}");
            }
        }
    }

    #[test]
    fn a_clone_of_a_mapped_clone_does_not_inherit_its_file() {
        let anonymous = json!({"memory": {"size": GIB, "shared": true}});
        let mut config = anonymous.clone();
        for file in ["/first", "/second"] {
            set_backing_file(&mut config, Some(file)).unwrap();
            let zones = json!([{"id": "mem0", "size": GIB, "file": file}]);
            assert_eq!(config["memory"]["zones"], zones);
        }
        set_backing_file(&mut config, None).unwrap();
        assert_eq!(config, anonymous);
        assert_eq!(set_backing_file(&mut json!({"memory": 7}), None), None);
    }
}
