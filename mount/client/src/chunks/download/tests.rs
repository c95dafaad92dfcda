//! Tests of the order and batching of downloads.

use super::*;

fn chunk(topic: Topic, offset: u64) -> Wanted {
    let (epoch, session) = (proto::Epoch(1), proto::SessionId::default());
    ChunkName { topic, epoch, partition: 0, offset, index: 0, session, hash: [0; 32] }.into()
}

#[tokio::test(start_paused = true)]
async fn small_read_ahead_lingers_until_a_reader_waits_or_the_batch_is_full() {
    // How long one small file lingers if `count` more chunks follow.
    let held = async |topic, count: usize, reader| {
        let (downloads, wake, begun) = (Mutex::<Downloads>::default(), Notify::new(), Instant::now());
        lock(&downloads).queue.push(chunk(Topic::Requests, 0), None);
        let more = async {
            (1..=count as u64).for_each(|offset| lock(&downloads).queue.push(chunk(topic, offset), reader));
            wake.notify_one();
        };
        tokio::join!(biased; linger(&downloads, &wake), more);
        begun.elapsed()
    };
    assert_eq!(held(Topic::Requests, 1, None).await, LINGER);
    assert_eq!(held(Topic::Requests, 1, Some(7)).await, Duration::ZERO);
    assert_eq!(held(Topic::Requests, LINGER_BELOW_CHUNKS, None).await, Duration::ZERO);
    assert_eq!(held(Topic::Chunks, 1, None).await, Duration::ZERO);
}

#[test]
fn the_window_doubles_even_if_chunks_arrive_in_bursts() {
    let (mut downloads, requested_at) = (Downloads::default(), Instant::now());
    (0..1000).for_each(|offset| drop(downloads.add(chunk(Topic::Requests, offset), None, true)));
    let round_trip = |_| {
        downloads.in_flight = downloads.window.capacity();
        while downloads.in_flight > 0 {
            downloads.note_arrival(requested_at + Duration::from_millis(20), requested_at, 8000, 64);
            downloads.in_flight -= 1;
        }
        downloads.window.capacity()
    };
    assert_eq!([(); 6].map(round_trip), [4, 8, 16, 32, 64, 64]);
}

#[test]
fn awaited_chunks_precede_read_ahead_and_are_requested_once() {
    let name = |offset| chunk(Topic::Chunks, offset);
    let mut downloads = Downloads::default();
    let mut begun: Vec<Download> = (0..3).map(|offset| downloads.add(name(offset), None, true)).collect();
    let wanted = [(2, Some(7)), (9, Some(8)), (9, None), (2, Some(8)), (1, None)];
    begun.extend(wanted.map(|(offset, reader)| downloads.add(name(offset), reader, true)));
    downloads.prioritize(name(1), 7);
    // This chunk is not being downloaded.
    downloads.prioritize(name(5), 7);
    assert_eq!(downloads.chunks[&name(2)].readers.len(), 3);
    let order: Vec<u64> = std::iter::from_fn(|| downloads.queue.pop()).map(|wanted| wanted.name.offset).collect();
    assert_eq!(order, [2, 9, 1, 0]);
    // A chunk in flight is not requested again.
    downloads.chunks.get_mut(&name(0)).expect("is there").requested_at = Some(Instant::now());
    downloads.in_flight = 1;
    begun.push(downloads.add(name(0), Some(7), true));
    assert!(downloads.queue.is_empty());
    // A lost chunk is requested again, and keeps its priority.
    downloads.requeue_lost(true);
    assert!(downloads.queue.is_waited_for());
}

#[tokio::test(start_paused = true)]
async fn a_probe_requests_a_chunk_that_is_still_wanted() {
    let mut downloads = Downloads::default();
    let mut begun: Vec<Download> =
        (0..3).map(|offset| downloads.add(chunk(Topic::Chunks, offset), None, true)).collect();
    while let Some(name) = downloads.queue.pop() {
        downloads.chunks.get_mut(&name).expect("is there").requested_at = Some(Instant::now());
        downloads.in_flight += 1;
    }
    begun.drain(..2);
    tokio::time::sleep(Duration::from_secs(30)).await;
    downloads.requeue_lost(false);
    assert_eq!(downloads.queue.pop(), Some(chunk(Topic::Chunks, 2)));
}

#[test]
fn a_queued_chunk_that_nobody_wants_any_more_is_not_requested() {
    let mut downloads = Downloads::default();
    let [abandoned, _wanted] = [0, 1].map(|offset| downloads.add(chunk(Topic::Chunks, offset), None, true));
    drop(abandoned);
    assert_eq!((downloads.next_wanted(), downloads.chunks.len()), (Some(chunk(Topic::Chunks, 1)), 1));
}

#[test]
fn the_window_admits_more_small_downloads_than_full_chunks() {
    let capacity = |topic| {
        let mut downloads = Downloads::default();
        let _begun = Vec::from_iter((0..100).map(|offset| downloads.add(chunk(topic, offset), None, true)));
        downloads.capacity(0)
    };
    assert_eq!((capacity(Topic::Chunks), capacity(Topic::Requests)), (2, 16));
}

#[test]
fn cancelling_spares_what_is_needed_awaited_or_in_flight() {
    let name = |offset| chunk(Topic::Chunks, offset);
    let mut downloads = Downloads::default();
    let wanted = [(0, None, true), (1, None, true), (1, None, false), (2, Some(7), true), (3, None, true)];
    let _begun = wanted.map(|(offset, reader, is_guess)| downloads.add(name(offset), reader, is_guess));
    downloads.chunks.get_mut(&name(3)).unwrap().requested_at = Some(Instant::now());
    (0..4).for_each(|offset| downloads.cancel(name(offset).name));
    assert_eq!(Vec::from_iter(downloads.chunks.keys().map(|wanted| wanted.name.offset)), [1, 2, 3]);
}
