use towline_proto::v1::{ExitStatus, FeedKind, FeedOpen, FileEvent, GuestEvents, ProcessEvent};

use super::*;

fn blocked(port: u32) -> EgressDecision {
    EgressDecision { target: "x".into(), port, count: 1, ..EgressDecision::default() }
}

#[tokio::test]
async fn a_feed_counts_duplicates_and_survives_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let feed = Feed::open(dir.path());
    feed.note("running");
    feed.note("running");
    for _ in 0..100 {
        feed.egress(blocked(1));
    }
    feed.egress(blocked(2));
    assert_eq!(feed.after(0, 10).len(), 3);
    feed.flush();
    let emitted = feed.after(3, 10);
    let Some(What::Egress(decision)) = &emitted[0].what else { panic!("{emitted:?}") };
    assert_eq!((emitted.len(), decision.port, decision.count), (1, 1, 99));
    drop(feed);
    let feed = Feed::open(dir.path());
    assert_eq!(feed.after(0, 10).len(), 4);
    feed.note("running");
    feed.note("stopped");
    assert_eq!(feed.after(4, 10)[0].sequence, 5);
}

fn from_guest(feed: &Arc<Feed>, all: impl IntoIterator<Item = What>) {
    let entries = all.into_iter().map(|what| entry(FeedSource::Node, what)).collect();
    feed.add_from_guest(GuestEvents { entries, ..GuestEvents::default() });
}

async fn everything(feed: &Arc<Feed>) -> Vec<FeedEntry> {
    feed.flush();
    let kinds = events::KINDS.iter().map(|(kind, _)| i32::from(*kind)).collect();
    let stored = feed.backlog(FeedOpen { kinds, ..FeedOpen::default() }).await.0;
    stored.into_iter().map(|body| FeedEntry::decode(body).unwrap()).collect()
}

#[tokio::test]
async fn a_guest_cannot_pose_as_the_node() {
    let dir = tempfile::tempdir().unwrap();
    let feed = Feed::open(dir.path());
    let command = CommandEvent { client: "root".into(), ..CommandEvent::default() };
    let exit = CommandEvent { exit: Some(ExitStatus::default()), ..command.clone() };
    let forged = [What::Egress(blocked(1)), What::Note("stopped".into()), What::Command(command)];
    from_guest(&feed, forged.into_iter().chain([What::Alert(AlertEvent::default())]));
    from_guest(&feed, [What::Command(exit)]);
    let all = everything(&feed).await;
    assert!(all.iter().all(|entry| events::source_name(entry) == "guest"), "{all:?}");
    let lines: Vec<String> = all.iter().map(events::summary).collect();
    assert_eq!(
        lines,
        ["dropped: 4 events (invalid)", "command ended after 0 ms: the image's command"]
    );
    assert!(!format!("{all:?}").contains("root") && feed.after(0, 10).is_empty());
}

#[tokio::test]
async fn a_guest_reports_starts_once_the_e2b_api_is_used_but_cannot_name_the_client() {
    use towline_proto::v1::{EnvdOpen, StreamOpen, stream_open::Kind};
    let dir = tempfile::tempdir().unwrap();
    let feed = Feed::open(dir.path());
    let open = StreamOpen { kind: Some(Kind::Envd(EnvdOpen {})), ..StreamOpen::default() };
    feed.add_stream(&open, "alice");
    let argv = vec![b"make".to_vec()];
    let client = "root".to_owned();
    from_guest(&feed, [What::Command(CommandEvent { argv, client, ..CommandEvent::default() })]);
    let all = everything(&feed).await;
    let lines: Vec<_> =
        all.iter().map(|it| (events::source_name(it), events::summary(it))).collect();
    assert_eq!(lines, [("guest", "command by the E2B API: make".to_owned())]);
}

#[tokio::test]
async fn a_flood_is_counted_evicts_only_its_own_kind_and_is_bounded_on_disk() {
    const BURSTS: [u64; 4] = [1000, 1000, 1000, 3000];
    let dir = tempfile::tempdir().unwrap();
    let feed = Feed::open(dir.path());
    feed.egress(blocked(1));
    from_guest(&feed, [What::Process(ProcessEvent::default())]);
    for (round, burst) in BURSTS.into_iter().enumerate() {
        feed.lock().lanes[Lane::Files as usize].1 = Budget::new(Lane::Files);
        let path = |number| format!("/{round}/{number}/{}", "x".repeat(4000)).into_bytes();
        let file = |number| FileEvent { path: path(number), count: 1, ..FileEvent::default() };
        from_guest(&feed, (0..burst).map(file).map(What::File));
    }
    let all = everything(&feed).await;
    let weight = |entry: &FeedEntry| match &entry.what {
        Some(What::Dropped(dropped)) => dropped.count,
        _ => 1,
    };
    assert_eq!(all.iter().map(weight).sum::<u64>(), BURSTS.iter().sum::<u64>() + 2);
    let kinds: Vec<FeedKind> = all.iter().map(events::kind).take(3).collect();
    assert_eq!(kinds, [FeedKind::Net, FeedKind::Process, FeedKind::Unspecified]);
    let sizes =
        std::fs::read_dir(dir.path()).unwrap().map(|it| it.unwrap().metadata().unwrap().len());
    assert!(sizes.sum::<u64>() <= 2 * Lane::Files.file_max() + 1000);
    let newest = *feed.newest.borrow();
    assert_eq!(*Feed::open(dir.path()).newest.borrow(), newest);
}
