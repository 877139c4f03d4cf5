//! The paths that `towline_link` exported in release 476c286.

use towline_link::authority::{
    AuthorityError as _, CA_LIFE as _, CaCertificate as _, CertificateAuthority as _,
    write_private as _,
};
use towline_link::congestion::Congestion as _;
use towline_link::endpoint::{
    CLOSE_DONE as _, CLOSE_GOING_AWAY as _, CLOSE_REFUSED as _, LinkClient as _,
    LinkConnection as _, LinkError as _, LinkHandshake as _, LinkServer as _,
};
use towline_link::enroll::{
    EnrollError as _, Enrolled as _, JoinToken as _, enroll as _, enroll_at_leader as _,
    enroll_with as _, renew as _, renew_ended as _,
};
use towline_link::identity::{
    CertificateInfo as _, Identity as _, IdentityError as _, LeafKey as _, NAME_MAX as _,
    Role as _, check_name as _, csr_spki_sha256 as _, hex as _, spki_sha256 as _,
};
use towline_link::leader::ask_leader as _;
use towline_link::members::Members as _;
use towline_link::metrics::{
    Condition as _, Figures as _, Histogram as _, Outcomes as _, histogram as _, resources as _,
    serve as _,
};
use towline_link::peer::Peer as _;
use towline_link::relay::{RELAYS_MAX as _, Relayed as _};
use towline_link::retry::{Backoff as _, RetryBudget as _, RetryPolicy as _, retry as _};
use towline_link::revoked::{Revoked as _, refusal as _, renew_at as _};
use towline_link::rpc::{
    Asking as _, CONNECT_TIMEOUT as _, ControlPlane as _, ControlPlaneClient as _,
    ControlPlaneServer as _, Listener as _, MESSAGE_MAX as _, NodeUplink as _,
    NodeUplinkClient as _, NodeUplinkServer as _, Replication as _, ReplicationClient as _,
    ReplicationServer as _, Routes as _, RpcTransportError as _, connect as _,
    connect_closely as _, connect_lazy as _, connect_unix as _, control_plane as _,
    control_plane_server as _, node_uplink as _, node_uplink_server as _, replication as _,
    replication_server as _, serve as _,
};
use towline_link::rpc_generated as _;
use towline_link::status::RpcError as _;
use towline_link::stream::{
    LinkRecv as _, LinkSend as _, LinkStream as _, Priority as _, RESET_BROKEN as _,
    RESET_CANCELLED as _, RESET_UNKNOWN as _,
};
use towline_link::telemetry::{
    FORMAT_VARIABLE as _, LOG_VARIABLE as _, Telemetry as _, init as _, init_at as _,
};
use towline_link::ticket::{
    CheckedTicket as _, TICKET_BYTES_MAX as _, TicketContext as _, TicketError as _,
    TicketSigner as _, TicketTarget as _, TicketVerifier as _, keep_digest as _,
};
use towline_link::tls::{
    ALPN_H2 as _, ALPN_LINK as _, ALPN_RELAY as _, CertStore as _, ClientAuth as _,
    ClientConfig as _, SERVER_NAME as _, TlsError as _, Trust as _, client_config as _,
    former as _, server_config as _,
};
use towline_link::trace::{Step as _, is_recorded as _, traceparent as _};

methods! { towline_link::authority::CaCertificate: cluster, der, from_der, from_pem, pin }
methods! {
    towline_link::authority::CertificateAuthority:
    certificate, certificate_pem, create, issue, key_pem, load, pin, save, shared
}
methods! {
    towline_link::congestion::Congestion:
    arrived, lost, marked, new, sent, set_mtu, silent, told_arrivals, window
}
methods! { towline_link::endpoint::LinkClient: close, connect, new }
methods! {
    towline_link::endpoint::LinkConnection:
    accept, close, closed, is_closed, open, peer, probe, rtt, stats
}
methods! { towline_link::endpoint::LinkHandshake: finish }
methods! {
    towline_link::endpoint::LinkServer:
    accept, bind, bind_relay, close, local_addr, wait_at, wait_closed
}
methods! { towline_link::enroll::Enrolled: store }
methods! { towline_link::identity::CertificateInfo: from_der, from_pem, half_life }
methods! { towline_link::identity::Identity: cluster, name, new, role }
methods! { towline_link::identity::LeafKey: csr_pem, from_pem, generate, to_pem }
methods! { towline_link::identity::Role: as_str }
methods! { towline_link::members::Members: count, current, failed, prefer }
methods! { towline_link::metrics::Figures: durations, one, outcomes }
methods! { towline_link::metrics::Outcomes: count, new }
methods! { towline_link::peer::Peer: issued_at }
methods! { towline_link::relay::Relayed: read }
methods! { towline_link::retry::Backoff: new, next }
methods! { towline_link::retry::RetryBudget: deposit, withdraw }
methods! { towline_link::revoked::Revoked: issue_at, refuses }
methods! { towline_link::status::RpcError: may_retry }
methods! { towline_link::stream::LinkSend: acknowledged, reset, set_priority, write_chunk }
methods! { towline_link::stream::LinkStream: into_io, reset }
methods! { towline_link::stream::Priority: of }
methods! { towline_link::telemetry::Telemetry: shutdown }
methods! { towline_link::ticket::TicketSigner: from_pkcs8, generate, pkcs8, public_key, sign }
methods! { towline_link::ticket::TicketVerifier: new, verify }
methods! { towline_link::tls::CertStore: info, new, replace, wants_renewal }
methods! { towline_link::tls::Trust: from_pin }
methods! { towline_link::trace::Step: asked, here, part, traceparent }
