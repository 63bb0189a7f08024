//! Plaintext connections on loopback, which start with a challenge to the server.
//!
//! Any user of this machine can listen on a port that is briefly free. A coordinator must therefore
//! prove that it knows the token before the client sends it.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use dagmar_common::error::{Code, Error};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{Address, Token, nobody, silent};

/// The request header with the random challenge.
pub const QUESTION: &str = "dagmar-question";
/// The response header with the [proof](Token::proof) for the challenge.
pub const PROOF: &str = "dagmar-proof";

const GREETED_WITHIN: Duration = Duration::from_secs(3);
const ANSWER: &str = "HTTP/1.1 200 ";
const ANSWER_BYTES_MAX: u64 = 4 << 10;

/// What is listening at an address.
enum Found {
    /// A coordinator that knows the token.
    Coordinator(SocketAddr),
    /// A server that responds like a coordinator, but does not know the token.
    Stranger,
    Other,
}

/// Verifies that a coordinator with this token is listening, and returns the resolved address.
/// Otherwise fails within seconds, saying what is there instead.
pub async fn greet(address: &Address, token: &Token) -> Result<SocketAddr, Error> {
    match timeout(GREETED_WITHIN, ask(address, token)).await {
        Ok(Ok(Found::Coordinator(there))) => Ok(there),
        Ok(Ok(Found::Stranger)) => {
            let message = format!("the token is not that of the program at {address}");
            Err(Error::new(Code::Forbidden, message)
                .with_detail("another user may have started it, so it was not shown the token")
                .with_help("--token-file FILE    with the file `token` of the coordinator's data")
                .with_help("the same port at both ends, if a tunnel leads there"))
        }
        Ok(Ok(Found::Other)) => Err(Error::new(
            Code::Unreachable,
            format!("the program at {address} is no coordinator"),
        )
        .with_help("look for the port in the coordinator's first line of output, `serves …`")),
        Ok(Err(error)) => Err(nobody(address, &error)),
        Err(_) => Err(silent(address)),
    }
}

async fn ask(address: &Address, token: &Token) -> io::Result<Found> {
    let mut random = [0; 16];
    aws_lc_rs::rand::fill(&mut random).map_err(|_| io::Error::other("no random numbers"))?;
    let question = format!("{:032x}", u128::from_be_bytes(random));
    let mut stream = TcpStream::connect((&*address.host, address.port)).await?;
    let there = stream.peer_addr()?;
    let request = format!(
        "GET /livez HTTP/1.1\r\nhost: dagmar\r\n{QUESTION}: {question}\r\nconnection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    match stream.take(ANSWER_BYTES_MAX).read_to_end(&mut answer).await {
        // A server that does not speak HTTP may reset the connection.
        Err(error) if error.kind() != io::ErrorKind::ConnectionReset => return Err(error),
        _ => {}
    }
    let answer = String::from_utf8_lossy(&answer);
    if !answer.starts_with(ANSWER) {
        return Ok(Found::Other);
    }
    let proof = format!("{PROOF}: {}", token.proof(question.as_bytes(), there));
    Ok(match answer.lines().any(|line| line.eq_ignore_ascii_case(&proof)) {
        true => Found::Coordinator(there),
        false => Found::Stranger,
    })
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// Challenges a server that sends `answer`. Its proof is for the address `called`, or its own.
    async fn greeted(called: Option<&str>, answer: &str) -> Result<SocketAddr, Error> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let there = listener.local_addr().unwrap();
        let called = called.map_or(there, |called| called.parse().unwrap());
        let token = Token::new("secret").unwrap();
        let (knows, answer) = (token.clone(), answer.to_owned());
        let program = async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut asked = vec![0; 4_096];
            let length = stream.read(&mut asked).await.unwrap();
            let asked = String::from_utf8_lossy(&asked[..length]).into_owned();
            assert!(!asked.contains("secret"), "{asked}");
            let question = asked.lines().find_map(|line| line.strip_prefix("dagmar-question: "));
            let proof = knows.proof(question.unwrap().as_bytes(), called);
            let answer = answer.replace("PROOF", &proof);
            stream.write_all(answer.as_bytes()).await.unwrap();
        };
        let address = Address { host: "127.0.0.1".to_owned(), port: there.port() };
        let (greeted, ()) = tokio::join!(greet(&address, &token), program);
        greeted
    }

    #[tokio::test]
    async fn the_token_is_sent_only_to_a_server_that_knows_it() {
        let answer = "HTTP/1.1 200 OK\r\ndagmar-proof: PROOF\r\n\r\nok\n";
        assert!(greeted(None, answer).await.is_ok());
        let refused = |found: Result<SocketAddr, Error>| found.unwrap_err().code;
        assert_eq!(
            refused(greeted(Some("[::1]:7420"), answer).await),
            Code::Forbidden,
            "passed on"
        );
        assert_eq!(refused(greeted(None, "HTTP/1.1 200 OK\r\n\r\n").await), Code::Forbidden);
        assert_eq!(refused(greeted(None, "SSH-2.0\r\n").await), Code::Unreachable);
    }
}
