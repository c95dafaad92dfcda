//! Replays the reads that real programs caused on a distant mount, and bounds their waits and their downloads.
//!
//! A mount with `KFS_LOG=kfs_fs::lookahead=trace` logs such a trace. Here, `OFFSET+LENGTH*COUNT` is in KiB.

use super::thin::{FAST, Folder, KIB};
use kfs_cluster::wait_limit;
use kfs_support::random::Random;
use std::ops::Range;
use std::time::Duration;

const FILE_BYTES: usize = 58 << 20;
/// sqlite3 looks up 20 random keys.
const SQLITE: &str = "0+8*2 38212+4 38256+4 14272+4 13784+4 17464+4 17496+4 41404+4 42116+4 33424+4 33736+4 12676+4
    12816+4 23848+4 23788+4 2068+4 3256+4 13248+4 27040+4 26952+4 6164+4 6148+4 38864+4 6712+4 19060+4 19776+4 33032+4
    38588+4 34272+4 2064+4 900+4 24520+4 39808+4 39392+4";
/// dd reads 1 MiB at four places.
const SEEKS: &str = "0+64 128+64 64+64 192+64*14 48128+64*16 20480+64*17 33792+64*6 34240+64 34176+64 34304+64*4
    34624+64 34560+64 34688+64*3";
/// ffprobe inspects an MP4 file that has its index at the end.
const FFPROBE: &str = "0+32*2 37200+36 37236+7 64+32 96+64*2";
/// ffmpeg decodes 2 s from the middle of that file.
const FFMPEG: &str = "0+32*2 37200+36 37236+7 64+32 96+64*2 18500+36 18536+32 18568+24 18592+32*45";
/// pyarrow reads one of ten columns in ten row groups.
const PARQUET: &str = "58336+66 1748+588 7588+588 13428+588 19268+588 25104+588 30944+588 36784+588 48460+588
    54300+588 42624+588";
/// unzip extracts the members that match a pattern.
const UNZIP: &str = "6608+2 6544+8 6552+16 6568+24 6592+16 24+8 64+8 96+8 112+8 120+16 256+8 264+16 280+24 344+8 352+16
    488+8 368+32 496+16 512+32*2 816+8 824+16 912+8 920+16 936+24 1024+8 1032+16 1128+8 1136+16 1152+32*3 1280+8 1528+8
    1536+16 1592+8 1600+16 1648+8 1656+16 1872+8 6264+8 6408+8 6488+8";

fn reads(trace: &str) -> impl Iterator<Item = Range<u64>> {
    trace.split_whitespace().flat_map(|run| {
        let mut numbers = run.split(['+', '*']).map(|number| number.parse::<u64>().unwrap());
        let (start, len) = (numbers.next().unwrap() * KIB, numbers.next().unwrap() * KIB);
        (0..numbers.next().unwrap_or(1)).map(move |index| start + index * len..start + (index + 1) * len)
    })
}

#[kfs_macros::simulated_test]
async fn recorded_programs_wait_little_and_waste_little() {
    let content = Random::new(1).bytes(FILE_BYTES);
    let folder = Folder::new(1, content.clone()).await;
    let mut excesses = Vec::new();
    for (program, trace, max_round_trips, max_kib) in [
        ("sqlite3", SQLITE, 42, 1024),
        ("dd", SEEKS, 26, 6144),
        ("ffprobe", FFPROBE, 10, 640),
        ("ffmpeg", FFMPEG, 20, 3072),
        ("pyarrow", PARQUET, 14, 7168),
        ("unzip", UNZIP, 38, 2048),
    ] {
        let (fs, files) = folder.mount(FAST).await;
        let handle = fs.files().open(files[0].ino, false, &wait_limit()).await.expect("opens").handle;
        for Range { start, end } in reads(trace) {
            let data = fs.files().read(handle, start, (end - start) as u32, &wait_limit()).await.expect("reads");
            assert!(start == 0 || data == content[start as usize..end as usize], "{program} at {start}");
        }
        fs.files().release(handle).expect("closes");
        let (bytes, round_trips) = folder.link.take_usage();
        tokio::time::sleep(Duration::from_secs(5)).await;
        let kib = (bytes + folder.link.take_usage().0) / KIB;
        let needed = reads(trace).map(|read| read.end - read.start).sum::<u64>() / KIB;
        println!("{program}: {round_trips} round trips, {kib} KiB for {needed} KiB");
        excesses.extend((round_trips > max_round_trips || kib > max_kib).then_some(program));
    }
    assert!(excesses.is_empty(), "{excesses:?}");
}
