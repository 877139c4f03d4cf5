//! `tow why`: explains a sandbox's state, node, running commands, timeout and blocked connections,
//! what a queued job waits for, or why a new sandbox does not fit.
//!
//! Information that cannot be fetched, such as an unresponsive node's feed, is shown as unknown and
//! never as empty.

mod node_choice;
mod placement;

use clap::Args;
use serde::Serialize;
use towline_diagnosis::why::Why;
use towline_proto::ids::ExecId;
use towline_proto::v1::{self, EgressDecision};
use towline_sdk::human;
use towline_sdk::sleep;
use towline_sdk::views::{AllowanceView, EgressView, JobEndView, JobView, SandboxView};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::select::named_or_current;
use towline_workspace::{access, sandbox};

use crate::args::SpecArgs;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::jobs::{self, Named};
use crate::output::lines::exec_line;
use crate::output::{self, events, json};

/// Maximum number of blocked connections in the text output, newest first.
const MAX_BLOCKED_SHOWN: usize = 20;

/// Arguments of `tow why`.
#[derive(Debug, Args)]
pub struct WhyArgs {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Name or ID of the sandbox [default: this folder's]
    #[arg(value_name = "NAME")]
    pub sandbox: Option<String>,
    /// Show for each node whether a new sandbox would fit; the options below imply it
    #[arg(long, conflicts_with = "sandbox")]
    pub placement: bool,
    /// Sandbox spec flags.
    #[command(flatten)]
    pub spec: SpecArgs,
}

pub(super) async fn run(args: WhyArgs, env: &Env) -> Outcome {
    let has_spec_flags = args.spec != SpecArgs::default();
    if args.placement || has_spec_flags {
        if args.sandbox.is_some() {
            let text = "these flags describe a new sandbox and cannot be combined with NAME";
            return Err(Failure::usage(text).hint("omit NAME or the flags").into());
        }
        return placement::run(&args.spec, env).await;
    }

    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let named = match &args.sandbox {
        Some(name) => jobs::find(&cluster, name).await?,
        None => jobs::of_sandbox(&cluster, named_or_current(&cluster, None).await?).await?,
    };
    let (sandbox, job) = match named {
        Named::Sandbox(sandbox, job) => (sandbox, job),
        Named::Job(job) => {
            let text = output::jobs::explanation(&job).join("\n");
            env.printer.result(&JobView::from(&*job), text)?;
            return Ok(Exit::OK);
        }
    };

    let why = Why::collect(env, cluster, *sandbox).await?;
    if env.printer.json() {
        env.printer.view(&WhyView { job: job.as_deref().map(Into::into), ..view(&why) })?;
    } else {
        let mut lines = lines(&why);
        if let Some(job) = &job {
            lines.insert(1, output::jobs::line(job));
        }
        env.printer.answer_lines(&lines)?;
    }
    Ok(Exit::OK)
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.why/1")]
struct WhyView {
    id: String,
    name: String,
    node: Option<node_choice::ChoiceView>,
    lifecycle: &'static str,
    phase: String,
    desired: String,
    reason: String,
    desired_reason: String,
    on_node_loss: &'static str,
    since_ms: u64,
    policy: String,
    kept_by: LifetimeView,
    blocked: Option<Vec<BlockedView>>,
    held: Vec<BlockedView>,
    allowances: Vec<AllowanceView>,
    secrets: Vec<String>,
    storage: Option<towline_sdk::views::StorageView>,
    last_job: Option<JobEndView>,
    /// The job that has created the sandbox.
    job: Option<JobView>,
}

#[derive(Serialize)]
struct LifetimeView {
    running: Option<Vec<ExecView>>,
    expires_ms: Option<u64>,
    remove_on_exit: bool,
}

#[derive(Serialize)]
struct ExecView {
    id: String,
    argv: Vec<String>,
    pid: u32,
    main: bool,
    detached: bool,
    started_ms: u64,
}

#[derive(Serialize)]
struct BlockedView {
    #[serde(flatten)]
    decision: EgressView,
    unix_ms: u64,
}

fn exec_view(exec: &v1::ExecInfo) -> ExecView {
    ExecView {
        id: json::id_text::<ExecId>(&exec.exec_id),
        argv: exec.argv.iter().map(|word| json::bytes(word)).collect(),
        pid: exec.pid,
        main: exec.main,
        detached: exec.detached,
        started_ms: exec.started_unix_ms,
    }
}

fn blocked_view((unix_ms, decision): &(u64, EgressDecision)) -> BlockedView {
    BlockedView { decision: decision.into(), unix_ms: *unix_ms }
}

fn view(why: &Why) -> WhyView {
    let sandbox = SandboxView::from(&why.sandbox);
    let kept_by = LifetimeView {
        running: why.execs.as_ref().map(|all| all.iter().map(exec_view).collect()),
        expires_ms: if sandbox.expires_ms == 0 { None } else { Some(sandbox.expires_ms) },
        remove_on_exit: why.sandbox.spec.as_ref().is_some_and(|spec| spec.remove_on_exit),
    };

    WhyView {
        id: sandbox.id,
        name: sandbox.name,
        node: why.node.as_ref().map(|node| node_choice::view(node, &why.sandbox)),
        lifecycle: sandbox.lifecycle,
        phase: sandbox.phase,
        desired: sandbox.desired,
        reason: sandbox.reason,
        desired_reason: sandbox.desired_reason,
        on_node_loss: sandbox.on_node_loss,
        since_ms: sandbox.since_ms,
        policy: sandbox.policy,
        kept_by,
        blocked: why.blocked.as_ref().map(|all| all.iter().map(blocked_view).collect()),
        held: why.awaiting_approval.iter().map(blocked_view).collect(),
        allowances: access::allowances(&why.sandbox).map(|it| (&it).into()).collect(),
        secrets: sandbox.secrets,
        storage: sandbox.storage,
        last_job: sandbox.last_job,
        job: None,
    }
}

fn lines(why: &Why) -> Vec<String> {
    let spec = why.sandbox.spec.clone().unwrap_or_default();
    let mut all = vec![state(&why.sandbox)];
    all.extend(output::jobs::last_job_line(&why.sandbox));
    all.extend(why.node.as_ref().map(|node| node_choice::line(node, &why.sandbox)));
    all.extend(lifetime(why, &spec));
    all.extend(output::storage::lines(&why.sandbox));

    all.push(match spec.policy.as_str() {
        "public" => {
            "network policy `public`: the public internet, plus destinations allowed by the node's operator"
                .into()
        }
        "none" => "network policy `none`: all outbound traffic is blocked".into(),
        other => format!("network policy `{}`", human::printable(other)),
    });
    all.extend(access::allowances(&why.sandbox).map(|it| match it.expires_ms {
        0 => format!("also allowed: {}", human::printable(&it.pattern)),
        end => {
            format!("also allowed: {}, ends {}", human::printable(&it.pattern), human::until(end))
        }
    }));
    if !spec.secrets.is_empty() {
        all.push(format!("secrets: {}", human::printable(&spec.secrets.join(", "))));
    }

    all.extend(why.awaiting_approval.iter().map(|(_, decision)| events::held_line(decision)));
    match &why.blocked {
        None => all.push("blocked connections: unknown, the node did not respond".into()),
        Some(blocked) if blocked.is_empty() => all.push("blocked connections: none".into()),
        Some(blocked) => {
            all.push("blocked connections, newest first:".into());
            let newest = blocked.iter().rev().take(MAX_BLOCKED_SHOWN);
            all.extend(newest.flat_map(|(unix_ms, decision)| blocked_lines(*unix_ms, decision)));
        }
    }
    all
}

fn state(sandbox: &v1::Sandbox) -> String {
    let phase = json::phase(sandbox);
    let desired = json::desired(sandbox);
    let mut text = format!("{} is {}", sandbox::name(sandbox), sandbox.lifecycle().name());
    if sandbox.since_ms != 0 {
        text.push_str(&format!(" for {}", human::age(sandbox.since_ms)));
    }
    if phase != desired && !sleep::is_asleep(sandbox) {
        text.push_str(&format!(", desired {desired}"));
    }

    match sandbox::reason(sandbox) {
        reason
            if reason.is_empty() || sandbox.sleep.is_some() && reason == sandbox.desired_reason =>
        {
            text
        }
        reason => format!("{text}: {reason}"),
    }
}

/// Describes the running commands and the conditions that will stop or remove the sandbox.
fn lifetime(why: &Why, spec: &v1::SandboxSpec) -> Vec<String> {
    let mut all = Vec::new();
    match &why.execs {
        None => all.push("running commands: unknown, the guest did not respond".into()),
        Some(execs) if execs.is_empty() => {
            if why.sandbox.lifecycle().is_running() && spec.idle_s() == 0 {
                let name = sandbox::name(&why.sandbox);
                all.push(format!(
                    "no command is running; the sandbox runs until `tow stop {name}` or `tow rm {name}`"
                ));
            }
        }
        Some(execs) => all.extend(execs.iter().map(exec_line)),
    }

    if sleep::is_asleep(&why.sandbox) {
        let waker =
            if why.sandbox.wakes_on_use() { "a command or a connection" } else { "a start" };
        let memory = if sleep::has_memory(&why.sandbox) { "continue" } else { "have ended" };
        all.push(format!("{waker} wakes it; its processes {memory}"));
    } else if spec.idle_s() != 0 {
        all.push(format!("it falls asleep after {} without use", human::timeout(spec.idle_s())));
    }
    if why.sandbox.expires_ms != 0 {
        let name = sandbox::name(&why.sandbox);
        let remaining = human::until(why.sandbox.expires_ms);
        all.push(format!(
            "it will be stopped {remaining}; `tow timeout {name} never` disables the timeout"
        ));
    }
    if spec.gpus.is_some() && spec.gpu_idle_s != 0 {
        let idle = human::timeout(spec.gpu_idle_s);
        all.push(format!("it is stopped once it has not used its GPUs for {idle}"));
    }

    if !why.sandbox.desired_reason.is_empty() && !sleep::is_asleep(&why.sandbox) {
        all.push(human::printable(&why.sandbox.desired_reason));
    }
    if spec.on_node_loss() == v1::OnNodeLoss::Replace {
        let what = "if its node is lost, it is recreated from its image on another node";
        all.push(what.into());
    }
    if spec.remove_on_exit {
        all.push(
            "`tow run --rm` created it, and removes it on exit unless it has unsynced changes"
                .into(),
        );
    }
    all
}

fn blocked_lines(unix_ms: u64, decision: &EgressDecision) -> [String; 2] {
    let times =
        if decision.count > 1 { format!(", {} times", decision.count) } else { String::new() };
    let rule = human::printable(&decision.rule);
    let what = events::what(decision);
    let ago = events::ago(unix_ms);
    [
        format!("  {what} by rule `{rule}`{times}, last {ago}"),
        format!("    {}", human::printable(&decision.hint)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn why() -> Why {
        let spec = v1::SandboxSpec {
            name: "quick-otter".into(),
            policy: "public".into(),
            remove_on_exit: true,
            ..Default::default()
        };
        let observed = v1::Observed { phase: v1::Phase::Running.into(), ..Default::default() };
        let sandbox = v1::Sandbox {
            spec: Some(spec),
            desired: v1::Desired::Running.into(),
            observed: Some(observed),
            ..Default::default()
        };
        let node = v1::Node { name: "n1".into(), ..Default::default() };
        let exec = v1::ExecInfo {
            argv: vec![b"make".to_vec(), b"test".to_vec()],
            pid: 7,
            main: true,
            detached: true,
            ..Default::default()
        };
        let decision = EgressDecision {
            protocol: v1::EgressProtocol::Tcp.into(),
            target: "mirror.example".into(),
            port: 443,
            address: "10.0.0.1".into(),
            allowed: false,
            rule: "private 10.0.0.0/8".into(),
            hint: "an operator allows it in node-agent.toml: …".into(),
            count: 3,
            ..Default::default()
        };
        Why {
            sandbox,
            node: Some(node),
            execs: Some(vec![exec]),
            blocked: Some(vec![(0, decision)]),
            awaiting_approval: Vec::new(),
        }
    }

    #[test]
    fn text_output() {
        insta::assert_snapshot!(lines(&why()).join("\n"));
    }

    #[test]
    fn json_output() {
        insta::assert_json_snapshot!(json::value(view(&why())));
    }

    #[test]
    fn unavailable_information_is_shown_as_unknown() {
        let why = Why { execs: None, blocked: None, ..why() };
        let text = lines(&why).join("\n");
        assert!(text.contains("running commands: unknown"), "{text}");
        assert!(text.contains("blocked connections: unknown"), "{text}");
        assert!(view(&why).blocked.is_none());
    }
}
