//! The paths that `towline_node_core` exported in release 476c286.

use towline_node_core::{
    Assignment as _, AssignmentError as _, Effect as _, Failure as _, Figures as _, Fork as _,
    Found as _, FoundVm as _, Gate as _, Input as _, NodeAgent as _, Promised as _, Ready as _,
    ReadyEffect as _, ReadyId as _, ReadyKind as _, Record as _, Rest as _, Run as _, Session as _,
    Watcher as _, bounds as _, check as _,
};

methods! { towline_node_core::Assignment: copies }
methods! {
    towline_node_core::NodeAgent:
    capacity, figures, needs_lease, new, next_deadline, node, observed, pinging_every, promised,
    run, step
}
methods! {
    towline_node_core::Ready:
    absent, claim, ended, failed, fits, free, made, new, next, next_deadline, started
}
methods! { towline_node_core::Watcher: new, observe }
