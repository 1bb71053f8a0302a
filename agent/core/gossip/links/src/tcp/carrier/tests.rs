use std::net::Ipv4Addr;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use tokio::io::AsyncWriteExt as _;
use weave_lab::damage::{Edit, damaged};

use super::framing::DATAGRAMS_PER_WRITE;
use super::*;

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

/// Most are short, so that cuts and edits often hit a length.
fn datagrams() -> impl Strategy<Value = Vec<Vec<u8>>> {
    let len = prop_oneof![12 => 0_u16..8, 2 => 0..MAX_DATAGRAM, 1 => Just(MAX_DATAGRAM)];
    let datagram = (len, vec(any::<u8>(), 1..8)).prop_map(|(len, pattern)| {
        let len = usize::from(len);
        pattern.repeat(len)[..len].to_vec()
    });
    vec(datagram, 0..2 * DATAGRAMS_PER_WRITE)
}

/// Returns the stream that carries the datagrams of an endpoint.
fn write(datagrams: &[Vec<u8>]) -> Vec<u8> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
    let (outgoing, to_write) = mpsc::channel(QUEUE_LEN);
    let ends = StreamEnds { local: address, remote: address };
    let socket = QueueSocket { ends, outgoing, incoming: Mutex::new(mpsc::channel(1).1) };
    for contents in datagrams {
        let transmit =
            Transmit { destination: address, ecn: None, contents, segment_size: None, src_ip: None };
        socket.try_send(&transmit).unwrap();
    }
    drop(socket);

    let mut stream = Vec::new();
    block_on(write_datagrams(&mut stream, to_write)).unwrap();
    stream
}

/// Returns the datagrams of a stream that arrives in pieces, and why the reader has stopped.
fn read(stream: &[u8], cuts: &[Index]) -> (Vec<Vec<u8>>, io::ErrorKind) {
    let mut bounds = vec![0, stream.len()];
    bounds.extend(cuts.iter().map(|cut| cut.index(stream.len() + 1)));
    bounds.sort_unstable();

    let (mut near, far) = tokio::io::duplex(stream.len() + 1);
    let (received, mut incoming) = mpsc::channel(stream.len() + 1);
    let send = async move {
        for piece in bounds.windows(2) {
            if near.write_all(&stream[piece[0]..piece[1]]).await.is_err() {
                break;
            }
            tokio::task::yield_now().await;
        }
    };
    let ((), end) = block_on(async { tokio::join!(send, read_datagrams(far, || (), received)) });
    (std::iter::from_fn(|| incoming.try_recv().ok()).collect(), end.unwrap_err().kind())
}

/// Does the same as [`read`] with the whole stream at hand.
fn split_whole(mut stream: &[u8]) -> (Vec<Vec<u8>>, io::ErrorKind) {
    let mut datagrams = Vec::new();
    while let Some((&len, rest)) = stream.split_first_chunk() {
        let len = u16::from_be_bytes(len);
        if len > MAX_DATAGRAM {
            return (datagrams, io::ErrorKind::InvalidData);
        }
        let Some((datagram, rest)) = rest.split_at_checked(len.into()) else { break };
        datagrams.push(datagram.to_vec());
        stream = rest;
    }
    (datagrams, io::ErrorKind::UnexpectedEof)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn any_split_of_a_stream_gives_the_same_datagrams(sent in datagrams(), cuts in vec(any::<Index>(), 0..20)) {
        prop_assert_eq!(read(&write(&sent), &cuts), (sent, io::ErrorKind::UnexpectedEof));
    }

    #[test]
    fn damaged_stream_gives_only_whole_datagrams(
        sent in datagrams(),
        edits in vec(any::<Edit>(), 1..4),
        cuts in vec(any::<Index>(), 0..20),
    ) {
        let valid = write(&sent);
        let stream = damaged(&valid, &valid, &edits);
        prop_assert_eq!(read(&stream, &cuts), split_whole(&stream));
    }

    #[test]
    fn too_long_datagram_ends_the_stream(
        sent in datagrams(),
        len in prop_oneof![Just(MAX_DATAGRAM + 1), MAX_DATAGRAM + 1..=u16::MAX],
    ) {
        let stream = [write(&sent), write(&[vec![0; len.into()]])].concat();
        prop_assert_eq!(read(&stream, &[]), (sent, io::ErrorKind::InvalidData));
    }
}
