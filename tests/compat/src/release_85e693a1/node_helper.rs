//! The paths that release 85e693a1 added to `towline_node_helper`.

methods! { towline_node_helper::cgroups::Cgroup: start_freezing }
