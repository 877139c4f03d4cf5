//! The paths that `towline_streams` exported in release 476c286.

use towline_streams::{
    Accept as _, Alarm as _, ArchiveReader as _, ArchiveWriter as _, Attachment as _,
    FrameReader as _, FrameWriter as _, GuestSession as _, GuestSessions as _, Incoming as _,
    LinkListener as _, Loopback as _, Marker as _, Memory as _, MuxDriver as _, MuxError as _,
    MuxHandle as _, MuxRecv as _, MuxSend as _, Nonce as _, Over as _, Pipe as _, Port as _,
    Priority as _, Socket as _, answer_each as _, archive_reader as _, archive_writer as _,
    splice as _,
};

methods! { towline_streams::Alarm: ring_again, seen_to }
methods! { towline_streams::ArchiveReader: drain }
methods! { towline_streams::ArchiveWriter: finish }
methods! { towline_streams::GuestSessions: next, set_marker }
methods! { towline_streams::Incoming: next }
methods! { towline_streams::Loopback: connect, receive, send }
methods! { towline_streams::Memory: new }
methods! { towline_streams::MuxHandle: close, ended, is_ended, open }
methods! { towline_streams::MuxSend: reset }
methods! { towline_streams::Port: find, open }
