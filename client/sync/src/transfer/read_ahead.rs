//! Runs one stage of a transfer on a thread of its own, a little ahead of the next stage.

use std::sync::mpsc::sync_channel;
use std::thread::Scope;

/// Items that are passed on at once, because waking a thread costs as much as reading a small file.
const BATCH_LEN: usize = 16;
/// The number of batches that may wait, which bounds the memory.
const QUEUE_CAPACITY: usize = 2;

/// Returns the same items in the same order. Dropping the result ends the thread. A few items are
/// not worth a thread.
pub(crate) fn read_ahead<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    mut items: impl ExactSizeIterator<Item = T> + Send + 'scope,
) -> Box<dyn Iterator<Item = T> + 'scope> {
    if items.len() <= BATCH_LEN {
        return Box::new(items);
    }
    let (queue, batches) = sync_channel::<Vec<T>>(QUEUE_CAPACITY);
    scope.spawn(move || {
        while items.len() > 0 && queue.send(items.by_ref().take(BATCH_LEN).collect()).is_ok() {}
    });
    Box::new(batches.into_iter().flatten())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_keep_their_order_and_few_are_read_in_vain() {
        for length in 0..100 {
            std::thread::scope(|scope| assert!(read_ahead(scope, 0..length).eq(0..length)));
        }
        let mut items = 0..usize::MAX;
        std::thread::scope(|scope| assert_eq!(read_ahead(scope, &mut items).next(), Some(0)));
        assert!(items.start <= (QUEUE_CAPACITY + 2) * BATCH_LEN);
    }
}
