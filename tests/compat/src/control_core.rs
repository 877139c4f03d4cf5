//! The paths that `towline_control_core` exported in release 476c286.

use towline_control_core::command::{
    BATCH_BYTES_MAX as _, BATCH_COMMANDS_MAX as _, COMMAND_BYTES_MAX as _, Halt as _, VERSION as _,
    decode as _, encode as _,
};
use towline_control_core::fragmentation::Demand as _;
use towline_control_core::gpus::{GPUS_MAX as _, Gpus as _, WHOLE as _};
use towline_control_core::input::{
    Answer as _, Caller as _, Effect as _, Input as _, Now as _, Request as _, RequestId as _,
    Role as _, SessionId as _, WatchId as _,
};
use towline_control_core::invariants::{Violation as _, check as _};
use towline_control_core::placement::{
    DEFAULT_CPUS as _, DEFAULT_DISK_MIB as _, DEFAULT_MEMORY_MIB as _, DEFAULT_PROCESSES as _,
    Placement as _, View as _, Want as _, complete as _, explain as _, offers as _, place as _,
};
use towline_control_core::planted::{Planted as _, plant as _};
use towline_control_core::ranking::Ranking as _;
use towline_control_core::refusal::{Refusal as _, RefusalKind as _};
use towline_control_core::resources::{Resources as _, Short as _, amount as _, fits as _};
use towline_control_core::snapshot::{
    Frozen as _, Unencoded as _, VERSION as _, decode as _, encode as _,
};
use towline_control_core::state::access::Revoked as _;
use towline_control_core::state::dedup::{DEDUP_LIFE_MS as _, DEDUP_MAX as _, Dedup as _};
use towline_control_core::state::draining as _;
use towline_control_core::state::expiry as _;
use towline_control_core::state::forks::FORK_MAX as _;
use towline_control_core::state::gangs::GANG_MAX as _;
use towline_control_core::state::images::Images as _;
use towline_control_core::state::labels as _;
use towline_control_core::state::members::Members as _;
use towline_control_core::state::nodes::Nodes as _;
use towline_control_core::state::preemption::MADE_ROOM as _;
use towline_control_core::state::projects::{DEFAULT_PROJECT as _, Projects as _};
use towline_control_core::state::quotas::{UNBOUNDED as _, Used as _};
use towline_control_core::state::recovery as _;
use towline_control_core::state::replacing as _;
use towline_control_core::state::resizing as _;
use towline_control_core::state::sandboxes::{Sandboxes as _, phase_name as _};
use towline_control_core::state::table::Table as _;
use towline_control_core::state::tokens::Tokens as _;
use towline_control_core::state::{Changes as _, Done as _, State as _};
use towline_control_core::wal::{
    Disk as _, DiskError as _, Opened as _, SEGMENT_BYTES as _, Wal as _, WalError as _,
    write_snapshot as _,
};
use towline_control_core::{
    Answer as _, Caller as _, Config as _, ControlPlane as _, Effect as _, Figures as _,
    Input as _, Now as _, Recovered as _, Refusal as _, RefusalKind as _, Request as _,
    RequestId as _, Resources as _, Role as _, SessionId as _, State as _, Uncounted as _,
    WatchId as _,
};

methods! {
    towline_control_core::ControlPlane:
    applied_index, figures, is_halted, leads, members, new, next_deadline_unix_ms, state, step, term
}
methods! { towline_control_core::Resources: compute, max, minus, of_shape, plus, storage, within }
methods! { towline_control_core::State: apply, recovered, view }
methods! { towline_control_core::Uncounted: count }
methods! { towline_control_core::fragmentation::Demand: note }
methods! { towline_control_core::gpus::Gpus: total }
methods! { towline_control_core::placement::Want: new, of_placed }
methods! { towline_control_core::ranking::Ranking: find, note }
methods! {
    towline_control_core::resources::Resources:
    compute, max, minus, of_shape, plus, storage, within
}
methods! { towline_control_core::snapshot::Frozen: encode, of }
methods! { towline_control_core::snapshot::Unencoded: encode }
methods! { towline_control_core::state::State: apply, recovered, view }
methods! { towline_control_core::state::dedup::Dedup: earlier, next_expiry_ms }
methods! { towline_control_core::state::images::Images: digest_of }
methods! { towline_control_core::state::members::Members: get }
methods! { towline_control_core::state::nodes::Nodes: get, id_of }
methods! { towline_control_core::state::projects::Projects: of_user }
methods! {
    towline_control_core::state::sandboxes::Sandboxes:
    by_name, get, is_empty, len, moving_by, next_expiry_ms, used_by
}
