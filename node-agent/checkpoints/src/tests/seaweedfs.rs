//! The bucket, against a real S3 server.

use std::process::{Child, Command, Stdio};

use super::bucket::{collect, recover, upload};
use super::*;
use crate::Bucket;

/// `tests/support/seaweedfs.sh`, which ends when its standard input is closed.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.wait();
    }
}

#[tokio::test]
#[ignore = "runs in the suite checkpoints"]
async fn parts_survive_in_seaweedfs_until_they_are_collected() {
    if !towline_test_support::is_offline() {
        return;
    }
    let node = Node::new();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/support/seaweedfs.sh");
    let mut command = Command::new(script);
    command.arg(node.dir.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut server = Server(command.spawn().unwrap());
    let url = std::io::read_to_string(server.0.stdout.take().unwrap()).unwrap();
    let url = url.trim();
    let open = |url: &str, user, secret| {
        Bucket::open(&node.bucket_config(url, user, secret), "cluster").unwrap()
    };
    let mut bucket = open(url, "writer", "writer-secret");

    let disk = node.disk(64 * MIB);
    disk.write_all_at(&noise(1, 20 * MIB), 0).unwrap();
    let first = node.write(&disk, None);
    assert_eq!(upload(&bucket, &node, first.part).await.unwrap(), first.stored_bytes);
    let second = node.change(&disk, first.part, 2);
    assert!(upload(&bucket, &node, second).await.unwrap() < 2 * BLOCK);
    let third = node.change(&disk, second, 3);
    for refused in [open(url, "writer", "wrong"), open(url, "reader", "reader-secret")] {
        let outcome = upload(&refused, &node, third).await;
        assert!(matches!(outcome, Err(Error::Forbidden { .. })), "{outcome:?}");
    }
    assert!(matches!(recover(&bucket, third).await, Err(Error::Missing { .. })));
    upload(&bucket, &node, third).await.unwrap();
    assert_eq!(collect(&bucket, &[], 0).await.unwrap(), 0);

    // The server's times have whole seconds.
    bucket.grace = Duration::ZERO;
    let mut freed = 0;
    for _ in 0..100 {
        freed += collect(&bucket, &[third], 0).await.unwrap();
        if freed > BLOCK {
            break;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert!(matches!(recover(&bucket, second).await, Err(Error::Missing { .. })));
    assert_same(&recover(&bucket, third).await.unwrap(), &disk);
    // The lock is gone, and the second part's own pack is sent again.
    assert!((BLOCK..2 * BLOCK).contains(&upload(&bucket, &node, second).await.unwrap()));
}
