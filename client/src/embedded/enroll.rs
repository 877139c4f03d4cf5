//! Enrolls the user and the node in the embedded cluster through the control plane's admin socket.
//!
//! Only the owner of the cluster's data can open that socket, which authorizes the creation of join
//! tokens. The context is written last, so every file that it refers to exists.

use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use towline_proto::v1;
use towline_rpc::enroll::{self, JoinToken};
use towline_rpc::grpc::{self, ControlPlaneClient};
use towline_rpc::identity::CertificateInfo;
use towline_rpc::status::RpcError;
use towline_sdk::config::{Config, Context, EMBEDDED, write_private};
use towline_sdk::session::{new_key, store_enrolled};

use super::configs::NODE;
use super::layout::Layout;

/// Lifetime of the user's token, which is used immediately.
const USER_TOKEN_TTL: Duration = Duration::from_secs(600);
/// Lifetime of the node's token, long enough for a node agent that is slow to start.
const NODE_TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);
/// The only project of an embedded cluster.
const PROJECT: &str = "default";

/// A control plane client with operator rights.
pub(super) type Admin = ControlPlaneClient<tonic::transport::Channel>;

/// Connects to the admin socket.
pub(super) async fn connect(layout: &Layout) -> anyhow::Result<Admin> {
    let channel = grpc::connect_unix(&layout.admin_socket()).await?;
    Ok(grpc::control_plane(channel))
}

async fn create_token(
    admin: &mut Admin,
    role: v1::TokenRole,
    name: &str,
    ttl: Duration,
) -> anyhow::Result<String> {
    let request = v1::CreateTokenRequest {
        idempotency_key: new_key(),
        role: role.into(),
        project: PROJECT.to_owned(),
        ttl_s: ttl.as_secs(),
        uses_max: 1,
        name: name.to_owned(),
    };
    let response = admin.create_token(request).await.map_err(RpcError::from);
    Ok(response.context("creating a join token")?.into_inner().token)
}

/// Writes a fresh join token for the node agent.
pub(super) async fn write_node_token(admin: &mut Admin, layout: &Layout) -> anyhow::Result<()> {
    let token = create_token(admin, v1::TokenRole::Node, NODE, NODE_TOKEN_TTL).await?;
    write_private(&layout.node_token(), token.as_bytes()).context("writing the node's join token")
}

/// Ensures that the user has a certificate with at least half of its lifetime left, and that the
/// context has the cluster's endpoint.
pub(super) async fn ensure_user(
    admin: &mut Admin,
    layout: &Layout,
    endpoint: &str,
) -> anyhow::Result<()> {
    let cluster_id = cluster_id(admin).await?;
    let known = Config::load()?.context.remove(EMBEDDED);
    let context = match known.filter(|known| is_fresh(known, &cluster_id)) {
        Some(known) => Context { endpoint: endpoint.to_owned(), ..known },
        None => enroll_user(admin, layout, endpoint).await?,
    };
    write_context(context)
}

/// Obtains a new user certificate from the running cluster, unless the current one is fresh.
pub async fn renew_user(layout: &Layout) -> anyhow::Result<()> {
    let endpoint = Config::load()?.context.remove(EMBEDDED).map(|known| known.endpoint);
    let endpoint = endpoint.context("the embedded cluster has no context")?;
    ensure_user(&mut connect(layout).await?, layout, &endpoint).await
}

async fn cluster_id(admin: &mut Admin) -> anyhow::Result<String> {
    let status = admin.get_cluster_status(v1::GetClusterStatusRequest {}).await;
    Ok(status.map_err(RpcError::from).context("fetching the cluster's id")?.into_inner().cluster_id)
}

fn is_fresh(context: &Context, cluster_id: &str) -> bool {
    let Ok(pem) = towline_sdk::small_file::read_config(&context.cert_file) else { return false };
    let fresh = CertificateInfo::from_pem(&pem).is_ok_and(|info| {
        SystemTime::now() < info.half_life() && info.identity.cluster() == cluster_id
    });
    fresh && context.key_file.exists() && context.ca_file.exists()
}

async fn enroll_user(
    admin: &mut Admin,
    layout: &Layout,
    endpoint: &str,
) -> anyhow::Result<Context> {
    let name = towline_workspace::user::identity_name();
    let token = create_token(admin, v1::TokenRole::User, &name, USER_TOKEN_TTL).await?;
    let token: JoinToken = token.parse().context("parsing the join token")?;
    let enrolled = enroll::enroll(endpoint, &token, &name)
        .await
        .context("enrolling you in the embedded cluster")?;
    store_enrolled(&layout.keys, endpoint, &enrolled)
        .with_context(|| format!("could not write to `{}`", layout.keys.display()))
}

fn write_context(context: Context) -> anyhow::Result<()> {
    let mut config = Config::load()?;
    let before = config.clone();
    config.current.get_or_insert_with(|| EMBEDDED.to_owned());
    config.context.insert(EMBEDDED.to_owned(), context);
    if config != before {
        config.store()?;
    }
    Ok(())
}
