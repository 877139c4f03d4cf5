//! Several real members on one machine: joining by token, killed leaders, address changes, removal
//! and replacement. No acknowledged change is lost.
#![allow(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use std::collections::BTreeSet;
use std::time::Duration;

use rustix::process::Signal;
use tonic::transport::Channel;
use towline_proto::v1::{self, MemberChange, MemberRole, TokenRole};
use towline_rpc::grpc::{self, ControlPlaneClient};
use towline_rpc::status::RpcError;

use crate::common::{FakeNode, Server, TEST_TIMEOUT, by_id, key, list, spec};

/// Interval between checks of an awaited condition.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

type Client = ControlPlaneClient<Channel>;

pub(crate) struct Group {
    pub(crate) members: Vec<Server>,
}

impl Group {
    /// Starts one member, then joins members with these names.
    pub(crate) async fn start(names: &[&str]) -> Self {
        let first = Server::start().await;
        first.configure(&first.endpoint(), "");
        let mut group = Self { members: vec![first] };
        for name in names {
            group.join(name).await;
        }
        group
    }

    pub(crate) async fn token(&self, role: TokenRole, name: &str) -> String {
        let request = || v1::CreateTokenRequest {
            idempotency_key: key(),
            role: role.into(),
            ttl_s: 600,
            uses_max: 1,
            name: name.into(),
            ..Default::default()
        };
        let call = async |mut client: Client| client.create_token(request()).await;
        self.ask(call).await.unwrap().token
    }

    /// Returns the members' endpoints, formatted for a configuration file.
    fn endpoints(&self) -> String {
        let endpoints = self.members.iter().map(|member| format!("{:?}", member.endpoint()));
        endpoints.collect::<Vec<_>>().join(", ")
    }

    /// Adds a member and waits until it is a voter.
    async fn join(&mut self, name: &str) {
        let mut member = Server::named(name);
        let token_file = member.dir.path().join("token");
        std::fs::write(&token_file, self.token(TokenRole::Member, name).await).unwrap();
        let more = format!("join = [{}]\ntoken_file = {token_file:?}", self.endpoints());
        member.configure("127.0.0.1:0", &more);
        member.spawn();
        drop(member.client().await);
        member.configure(&member.endpoint(), "");
        self.members.push(member);
        self.until(|members| {
            members.iter().any(|m| named(m, name) && m.role() == MemberRole::Voter)
        })
        .await;
    }

    /// Tries the members in turn until one gives a final response.
    async fn ask<T>(
        &self,
        call: impl AsyncFn(Client) -> Result<tonic::Response<T>, tonic::Status>,
    ) -> Result<T, RpcError> {
        let ask = async {
            for member in self.members.iter().cycle() {
                if let Ok(channel) = grpc::connect_unix(&member.socket()).await {
                    match call(grpc::control_plane(channel)).await.map_err(RpcError::from) {
                        Err(error) if error.may_retry() => {}
                        answer => return answer.map(tonic::Response::into_inner),
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            unreachable!("the group has members")
        };
        tokio::time::timeout(TEST_TIMEOUT, ask).await.expect("some member leads")
    }

    async fn seen(&self) -> Vec<v1::Member> {
        let call = async |mut client: Client| client.list_members(v1::ListMembersRequest {}).await;
        self.ask(call).await.unwrap().members
    }

    async fn until(&self, wanted: impl Fn(&[v1::Member]) -> bool) -> Vec<v1::Member> {
        let wait = async {
            loop {
                let members = self.seen().await;
                if wanted(&members) {
                    return members;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        match tokio::time::timeout(TEST_TIMEOUT, wait).await {
            Ok(members) => members,
            Err(_) => panic!("the group did not converge: {:#?}", self.seen().await),
        }
    }

    async fn change(&self, name: &str, change: MemberChange) {
        let request = || v1::ChangeMemberRequest {
            idempotency_key: key(),
            name: name.into(),
            change: change.into(),
        };
        let call = async |mut client: Client| client.change_member(request()).await;
        self.ask(call).await.unwrap();
    }

    /// Returns the index of the leader.
    pub(crate) async fn leader(&self) -> usize {
        let members = self.until(|members| members.iter().any(|member| member.leads)).await;
        let leader = members.iter().find(|member| member.leads).unwrap();
        self.members.iter().position(|member| named(leader, &member.name)).unwrap()
    }

    fn node(&self) -> FakeNode {
        FakeNode::of_group(self.members.iter().map(Server::socket).collect(), 1 << 20)
    }

    async fn create(&self, name: &str) -> Result<v1::Sandbox, RpcError> {
        let request = v1::CreateSandboxRequest { idempotency_key: key(), spec: Some(spec(name)) };
        let call = async |mut client: Client| client.create_sandbox(request.clone()).await;
        self.ask(call).await
    }

    /// Waits until a sandbox can be placed.
    async fn first(&self) {
        let create = async {
            while self.create("first").await.is_err() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, create)
            .await
            .expect("the node registers with the leader");
    }

    async fn names(&self) -> BTreeSet<String> {
        let leader = self.leader().await;
        let all = list(&mut self.members[leader].client().await).await;
        let names: Vec<String> = all.into_iter().map(|s| s.spec.unwrap().name).collect();
        let unique: BTreeSet<String> = names.iter().cloned().collect();
        assert_eq!(unique.len(), names.len(), "duplicate sandboxes: {names:?}");
        unique
    }
}

fn named(member: &v1::Member, name: &str) -> bool {
    member.record.as_ref().is_some_and(|record| record.name == name)
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_changes_survive_killed_leaders() {
    let mut group = Group::start(&["m2", "m3"]).await;
    let _node = group.node();
    group.first().await;
    let mut created = BTreeSet::from(["first".to_owned()]);
    let kills: u32 = std::env::var("TOWLINE_KILLS").ok().and_then(|n| n.parse().ok()).unwrap_or(5);
    for kill in 0..kills {
        let leader = group.leader().await;
        group.members[leader].kill();
        // The other two continue, and the third catches up later.
        for number in 0..3 {
            let name = format!("s-{kill}-{number}");
            group.create(&name).await.unwrap();
            created.insert(name);
        }
        group.members[leader].spawn();
        let back = group.members[leader].name.clone();
        group
            .until(|members| members.iter().any(|m| named(m, &back) && m.answers && m.behind == 0))
            .await;
    }
    assert_eq!(group.names().await, created);
}

#[tokio::test(flavor = "multi_thread")]
async fn members_change_address_transfer_leadership_and_are_replaced() {
    let mut group = Group::start(&["m2", "m3"]).await;
    let _node = group.node();
    group.first().await;

    // Each member becomes leader, then restarts on another port. The others must find it.
    for index in 0..3 {
        let name = group.members[index].name.clone();
        group.change(&name, MemberChange::Lead).await;
        group.until(|members| members.iter().any(|m| named(m, &name) && m.leads)).await;
        group.members[index].kill();
        group.members[index].configure("127.0.0.1:0", "");
        group.members[index].spawn();
        drop(group.members[index].client().await);
        let endpoint = group.members[index].endpoint();
        group
            .until(|members| {
                members.iter().any(|member| {
                    let address = member.record.as_ref().map(|record| record.address.as_str());
                    address == Some(endpoint.as_str()) && member.answers && member.behind == 0
                })
            })
            .await;
    }

    // One member loses its disk. It can rejoin under its name, but with a new id.
    group.members.remove(1);
    let refused = group.token(TokenRole::Member, "m2").await;
    assert!(refused.starts_with("tow1."));
    group.change("m2", MemberChange::Remove).await;
    group.until(|members| !members.iter().any(|member| named(member, "m2"))).await;
    group.join("m2").await;
    let members = group.seen().await;
    let again = members.iter().find(|member| named(member, "m2")).unwrap();
    assert_eq!(again.record.as_ref().unwrap().id, 4, "an id is never used again");

    // Remove the founding member too. The remaining ones have all data.
    group.change("m1", MemberChange::Remove).await;
    group.until(|members| members.len() == 2).await;
    group.members.remove(0);
    group.create("last").await.unwrap();
    let all = BTreeSet::from(["first".to_owned(), "last".to_owned()]);
    assert_eq!(group.names().await, all);

    // A departing member's vote is needed until its removal is complete.
    group.change("m3", MemberChange::Remove).await;
    group.until(|members| members.len() == 1).await;
    group.members.retain(|member| member.name != "m3");
    group.create("alone").await.unwrap();
    assert_eq!(group.names().await.len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_leader_transfers_leadership_first() {
    // Of two voters, the remaining one cannot start a new term alone.
    let mut group = Group::start(&["m2"]).await;
    let status =
        async |mut client: Client| client.get_cluster_status(v1::GetClusterStatusRequest {}).await;
    let before = group.ask(status).await.unwrap().term;
    let leader = group.leader().await;
    assert!(group.members[leader].terminate().success());
    let verified = group.members[leader].command().args(["verify", "--json"]).output().unwrap();
    let report: serde_json::Value = serde_json::from_slice(&verified.stdout).unwrap();
    assert!(report["term"].as_u64().unwrap() > before, "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_members_token_makes_a_member() {
    let group = Group::start(&[]).await;
    let token = group.token(TokenRole::Node, "m2").await;
    let member = Server::named("m2");
    let token_file = member.dir.path().join("token");
    std::fs::write(&token_file, token).unwrap();
    let more = format!("join = [{}]\ntoken_file = {token_file:?}", group.endpoints());
    member.configure("127.0.0.1:0", &more);
    let output = member.command().output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(text.contains("tow member add"), "{text}");
    assert!(!member.data().join("member.toml").exists(), "no cluster was founded");
    assert_eq!(group.seen().await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_leader_serves_no_stale_reads() {
    let mut group = Group::start(&["m2", "m3"]).await;
    let _node = group.node();
    group.first().await;
    let leader = group.leader().await;
    group.members[leader].signal(Signal::STOP);
    // The others elect a new leader and acknowledge a write.
    let stopped = group.members.remove(leader);
    group.create("second").await.unwrap();
    stopped.signal(Signal::CONT);
    let mut client = stopped.client().await;
    let which = Some(v1::get_sandbox_request::Which::Name("second".into()));
    let found = client.get_sandbox(v1::GetSandboxRequest { which }).await.map_err(RpcError::from);
    match found {
        Ok(found) => assert_eq!(found.into_inner().spec.unwrap().name, "second"),
        Err(error) => assert!(error.may_retry(), "stale read: {error}"),
    }
    group.members.push(stopped);
    assert_eq!(group.names().await, BTreeSet::from(["first".to_owned(), "second".to_owned()]));
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_serve_reads_and_stale_reads_need_no_quorum() {
    let mut group = Group::start(&["m2", "m3"]).await;
    let _node = group.node();
    group.first().await;
    let leader = group.leader().await;
    let mut follower = group.members[(leader + 1) % 3].client().await;
    let created = group.create("second").await.unwrap();
    let wait = async {
        loop {
            match follower.get_sandbox(by_id(&created.id)).await.map_err(RpcError::from) {
                Err(error) if error.may_retry() => tokio::time::sleep(POLL_INTERVAL).await,
                found => return found,
            }
        }
    };
    let found = tokio::time::timeout(TEST_TIMEOUT, wait).await.expect("the follower responds");
    assert_eq!(found.unwrap().into_inner().id, created.id);

    group.members[leader].kill();
    group.members[(leader + 2) % 3].kill();
    let list =
        |minimum_revision| v1::ListSandboxesRequest { minimum_revision, ..Default::default() };
    let known = follower.list_sandboxes(list(Some(0))).await.unwrap().into_inner();
    assert_eq!(known.sandboxes.len(), 2);
    assert!(known.revision > 0 && known.as_of_ms > 0);
    let refused = follower.list_sandboxes(list(None)).await.map_err(RpcError::from).unwrap_err();
    assert!(refused.may_retry(), "{refused}");
}
