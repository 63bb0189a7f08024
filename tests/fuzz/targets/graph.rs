//! Graphs: every decoded graph is canonical, whatever the size of its chunks.

use dagmar_types::graph::{GraphAssembler, decode, encode};

pub fn seeds() -> Vec<Vec<u8>> {
    super::pipeline::graphs().iter().map(encode).collect()
}

pub fn check(bytes: &[u8]) {
    let decoded = decode(bytes);
    if let Ok(graph) = &decoded {
        assert_eq!(encode(graph), bytes, "the encoding is not canonical");
    }
    let middle = bytes.len() / 2;
    let mut assembler = GraphAssembler::default();
    let chunks = [&bytes[..middle], &bytes[middle..]];
    let pushed = chunks
        .into_iter()
        .try_for_each(|chunk| assembler.push(chunk));
    let chunks = pushed.and_then(|()| {
        while assembler.advance(1)? == 0 {}
        assembler.finish()
    });
    assert_eq!(
        chunks.is_ok(),
        decoded.is_ok(),
        "{:?}, in chunks {:?}",
        decoded.err(),
        chunks.err()
    );
}
