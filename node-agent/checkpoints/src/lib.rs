//! Stores disks as incremental, compressed and encrypted checkpoints.
