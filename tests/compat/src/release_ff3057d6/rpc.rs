//! The paths that release ff3057d6 added to `towline_rpc`.

use towline_rpc::authority::{
    AuthorityError as _, CA_LIFE as _, CaCertificate as _, CertificateAuthority as _, bundle as _,
    write_private as _,
};
use towline_rpc::config_file::{
    CONFIG_BYTES_MAX as _, TOKEN_BYTES_MAX as _, read as _, shorten as _,
};
use towline_rpc::details::{DOMAIN as _, ErrorDetails as _};
use towline_rpc::enroll::{
    EnrollError as _, Enrolled as _, JoinToken as _, enroll as _, enroll_at_leader as _,
    enroll_with as _, renew as _, renew_expired as _, renew_with_ca as _,
};
use towline_rpc::generated as _;
use towline_rpc::grpc::{
    Bootstrap as _, BootstrapServer as _, CONNECT_TIMEOUT as _, ControlPlane as _,
    ControlPlaneClient as _, ControlPlaneServer as _, KEY_GENERATION_HEADER as _, Listener as _,
    MESSAGE_MAX as _, NodeUplink as _, NodeUplinkClient as _, NodeUplinkServer as _,
    Replication as _, ReplicationClient as _, ReplicationServer as _, Routes as _,
    RpcTransportError as _, TracedChannel as _, connect as _, connect_lazy as _, connect_unix as _,
    connect_with_fast_keepalive as _, control_plane as _, control_plane_server as _,
    node_uplink as _, node_uplink_server as _, replication as _, replication_server as _,
    serve as _, serve_trusting as _,
};
use towline_rpc::identity::{
    CertificateInfo as _, Identity as _, IdentityError as _, LeafKey as _, NAME_MAX as _,
    Role as _, check_name as _, csr_spki_sha256 as _, hex as _, spki_sha256 as _,
};
use towline_rpc::leader::call_leader as _;
use towline_rpc::members::Members as _;
use towline_rpc::peer::Peer as _;
use towline_rpc::retry::{RetryBudget as _, RetryPolicy as _, RetrySchedule as _, retry as _};
use towline_rpc::revoked::{Revoked as _, renew_at as _, wait_until_revoked as _};
use towline_rpc::secret::{NONCE_LEN as _, SECRET_CHARS as _, identify as _, prove as _};
use towline_rpc::status::RpcError as _;
use towline_rpc::ticket::{
    CheckedTicket as _, TICKET_BYTES_MAX as _, TicketContext as _, TicketError as _,
    TicketSigner as _, TicketTarget as _, TicketVerifier as _, keep_digest as _,
};
use towline_rpc::tls::{
    ALPN_H2 as _, ALPN_LINK as _, ALPN_RELAY as _, CertStore as _, ClientAuth as _,
    ClientConfig as _, SERVER_NAME as _, TlsError as _, Trust as _, client_config as _,
    server_config as _, verify_expired as _,
};

methods! {
    towline_rpc::authority::CaCertificate:
    cluster, der, from_der, from_pem, generation, pin, update
}
methods! {
    towline_rpc::authority::CertificateAuthority:
    certificate, certificate_pem, create, issue, key_pem, load, pin, save, shared
}
methods! { towline_rpc::details::ErrorDetails: attach, from_status, new }
methods! { towline_rpc::enroll::Enrolled: store }
methods! { towline_rpc::enroll::JoinToken: from_secret, is_secret, pinning }
methods! { towline_rpc::identity::CertificateInfo: from_der, from_pem, half_life }
methods! { towline_rpc::identity::Identity: cluster, name, new, role }
methods! { towline_rpc::identity::LeafKey: csr_pem, from_pem, generate, to_pem }
methods! { towline_rpc::identity::Role: as_str }
methods! { towline_rpc::members::Members: count, current, failed, prefer }
methods! { towline_rpc::peer::Peer: from_chain, issued_at, issued_to }
methods! { towline_rpc::retry::RetryBudget: deposit, withdraw }
methods! { towline_rpc::retry::RetrySchedule: new, next }
methods! { towline_rpc::revoked::Revoked: issue_at, refuses }
methods! { towline_rpc::status::RpcError: may_retry }
methods! { towline_rpc::ticket::CheckedTicket: permits }
methods! { towline_rpc::ticket::TicketSigner: from_pkcs8, generate, pkcs8, public_key, sign }
methods! { towline_rpc::ticket::TicketVerifier: new, verify }
methods! { towline_rpc::tls::CertStore: info, new, replace, wants_renewal }
methods! { towline_rpc::tls::Trust: from_pin }
