//! The paths that `towline_proto` exported in release 476c286.

use towline_proto::durable::{
    Durable as _, DurableError as _, Inbound as _, Outbound as _, Outgoing as _, Write as _,
};
use towline_proto::frame::{
    Frame as _, FrameError as _, FrameKind as _, HEADER_LEN as _, decode as _, header as _,
};
use towline_proto::ids::IdError as _;
use towline_proto::labels::{
    LABELS_MAX as _, check as _, check_all as _, check_key as _, key as _, of as _,
};
use towline_proto::limits::{
    ARGV_ENV_MAX as _, CPUS_DEFAULT as _, DATA_CHUNK_MAX as _, DATAGRAM_MAX as _,
    DETACHED_OUTPUT_MAX as _, EXECS_MAX as _, FENCE_BEFORE as _, FRAME_BODY_MAX as _,
    GUEST_PROTOCOL as _, GUEST_STREAMS_MAX as _, HEARTBEAT_INTERVAL as _, LEAF_LIFE as _,
    LEAF_RETURN_MAX as _, LEASE_MARGIN as _, MEMORY_DEFAULT_MIB as _, NODE_LEASE as _,
    OUTPUT_ACK_STEP as _, PATH_COMPONENT_MAX as _, PATH_DEPTH_MAX as _, PROFILE_BLOCKS_MAX as _,
    SPOOL_MAX as _, TCP_FIRST_BYTES_MAX as _, TCP_FIRST_WINDOW as _, TCP_PRESSED_WINDOW as _,
    TCP_STREAMS_MAX as _, TCP_WINDOW as _, TICKET_LIFE_MAX as _, UNACKED_MAX as _,
};
use towline_proto::mux::preamble::{
    BadTerms as _, Found as _, GuestScan as _, HostScan as _, MARKER_LEN as _, Marker as _,
    NONCE_LEN as _, Nonce as _, answer as _, pad_after as _, preamble as _,
};
use towline_proto::mux::terms::{
    TERMS_LEN as _, Terms as _, VERSION as _, VERSION_MIN as _, WINDOW_MAX as _, WINDOW_MIN as _,
};
use towline_proto::mux::{
    CODE_CANCELLED as _, CODE_REFUSED as _, EXTRA_MAX as _, End as _, FIRST_WINDOW as _,
    GUEST_OPENED_MAX as _, HEADER_LEN as _, HalfError as _, Mux as _, MuxError as _,
    PIECE_MAX as _, PORT_NAME as _, Priority as _, Read as _, SEND_BUFFER_MAX as _, StreamId as _,
    VSOCK_PORT as _, WINDOW as _,
};
use towline_proto::process::{
    GATE_FD as _, IDS as _, LINK_FD as _, PROCESS_NAME as _, ProcessSetup as _, SETUP_FD as _,
};
use towline_proto::v1 as _;

methods! {
    towline_proto::durable::Durable:
    abandon, attach, detach, end_written, first, held, is_complete, is_in_ended, is_locally_reset,
    is_reset, next_first, next_outgoing, next_write, on_data, on_frame, on_local_reset, on_read,
    on_read_end, received_offset, room, set_pressed, wants_to_send, written
}
methods! {
    towline_proto::durable::Inbound:
    acknowledge, begin_at, consume, consumed, is_drained, received, take, unacknowledged
}
methods! {
    towline_proto::durable::Outbound:
    acknowledge, begin_at, end, finish, has_unsent, held, is_finished, next, next_end, push,
    resume_at, wants_to_send
}
methods! { towline_proto::durable::Outgoing: to_frame }
methods! { towline_proto::frame::Frame: data, encode, is, split_data, to_bytes }
methods! {
    towline_proto::mux::Mux:
    accept, agree, finish, has_accepted, has_output, is_finished, new, next_changed, open, read,
    receive, release_receiver, release_sender, reset, streams, transmit, write
}
methods! { towline_proto::mux::preamble::GuestScan: end_session, marker, new, push, set_marker }
methods! { towline_proto::mux::preamble::HostScan: new, push, terms }
methods! { towline_proto::mux::preamble::Marker: new }
methods! { towline_proto::mux::terms::Terms: answer_to, is_ours, new }
