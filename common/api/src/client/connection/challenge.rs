//! Plaintext connections on loopback, which start with a challenge to the server.
//!
//! Any user of this machine can listen on a port that is briefly free. A coordinator must therefore
//! prove that it knows the token before the client sends it.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use dagmar_types::error::{Code, Error};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{Address, LocalToken, connect_error, unresponsive_error};

/// The request header with the random challenge.
pub const CHALLENGE_HEADER: &str = "dagmar-question";
/// The response header with the [proof](LocalToken::proof) for the challenge.
pub const PROOF_HEADER: &str = "dagmar-proof";

const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(3);
const OK_STATUS_LINE: &str = "HTTP/1.1 200 ";
const RESPONSE_BYTES_MAX: u64 = 4 << 10;

/// What is listening at an address.
enum ChallengeOutcome {
    /// A coordinator that knows the token.
    Verified(SocketAddr),
    /// A server that responds like a coordinator, but does not know the token.
    WrongToken,
    NotACoordinator,
}

/// Verifies that a coordinator with this token is listening, and returns the resolved address.
/// Otherwise fails within seconds, saying what is there instead.
pub async fn verify_server(address: &Address, token: &LocalToken) -> Result<SocketAddr, Error> {
    let outcome = timeout(CHALLENGE_TIMEOUT, send_challenge(address, token))
        .await
        .map_err(|_| unresponsive_error(address))?
        .map_err(|error| connect_error(address, &error))?;
    match outcome {
        ChallengeOutcome::Verified(resolved) => Ok(resolved),
        ChallengeOutcome::WrongToken => {
            let message = format!("the token does not match the server at {address}");
            Err(Error::new(Code::Forbidden, message)
                .with_detail("the server may belong to another user, so the token was not sent")
                .with_help(
                    "--token-file FILE    with the `token` file in the coordinator's data \
                     directory",
                )
                .with_help("use the same port at both ends if you connect through a tunnel"))
        }
        ChallengeOutcome::NotACoordinator => Err(Error::new(
            Code::Unreachable,
            format!("the server at {address} is not a coordinator"),
        )
        .with_help("check the port in the first line of the coordinator's output")),
    }
}

async fn send_challenge(address: &Address, token: &LocalToken) -> io::Result<ChallengeOutcome> {
    let mut random = [0; 16];
    aws_lc_rs::rand::fill(&mut random)
        .map_err(|_| io::Error::other("cannot generate random numbers"))?;
    let challenge = format!("{:032x}", u128::from_be_bytes(random));
    let mut stream = TcpStream::connect((&*address.host, address.port)).await?;
    let resolved = stream.peer_addr()?;
    let request = format!(
        "GET /livez HTTP/1.1\r\nhost: dagmar\r\n{CHALLENGE_HEADER}: {challenge}\r\nconnection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    match stream
        .take(RESPONSE_BYTES_MAX)
        .read_to_end(&mut response)
        .await
    {
        // A server that does not speak HTTP may reset the connection.
        Err(error) if error.kind() != io::ErrorKind::ConnectionReset => return Err(error),
        _ => {}
    }

    let response = String::from_utf8_lossy(&response);
    if !response.starts_with(OK_STATUS_LINE) {
        return Ok(ChallengeOutcome::NotACoordinator);
    }
    let proof = format!(
        "{PROOF_HEADER}: {}",
        token.proof(challenge.as_bytes(), resolved)
    );
    let has_proof = response
        .lines()
        .any(|line| line.eq_ignore_ascii_case(&proof));
    if has_proof {
        Ok(ChallengeOutcome::Verified(resolved))
    } else {
        Ok(ChallengeOutcome::WrongToken)
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// Challenges a server that sends `response`. Its proof is for `proof_address`, or for its own
    /// address.
    async fn challenge_server(
        proof_address: Option<&str>,
        response: &str,
    ) -> Result<SocketAddr, Error> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let resolved = listener.local_addr().unwrap();
        let proof_address =
            proof_address.map_or(resolved, |proof_address| proof_address.parse().unwrap());
        let token = LocalToken::new("secret").unwrap();
        let server_token = token.clone();
        let response = response.to_owned();
        let server = async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = vec![0; 4_096];
            let length = stream.read(&mut request).await.unwrap();
            let request = String::from_utf8_lossy(&request[..length]).into_owned();
            assert!(!request.contains("secret"), "{request}");
            let challenge = request
                .lines()
                .find_map(|line| line.strip_prefix("dagmar-question: "));
            let proof = server_token.proof(challenge.unwrap().as_bytes(), proof_address);
            let response = response.replace("PROOF", &proof);
            stream.write_all(response.as_bytes()).await.unwrap();
        };
        let address = Address::parse(&resolved.to_string()).unwrap();
        let (verified, ()) = tokio::join!(verify_server(&address, &token), server);
        verified
    }

    #[tokio::test]
    async fn the_token_is_sent_only_to_a_server_that_knows_it() {
        let response = "HTTP/1.1 200 OK\r\ndagmar-proof: PROOF\r\n\r\nok\n";
        assert!(challenge_server(None, response).await.is_ok());
        let error_code = |result: Result<SocketAddr, Error>| result.unwrap_err().code;
        assert_eq!(
            error_code(challenge_server(Some("[::1]:7420"), response).await),
            Code::Forbidden,
            "relayed"
        );
        assert_eq!(
            error_code(challenge_server(None, "HTTP/1.1 200 OK\r\n\r\n").await),
            Code::Forbidden
        );
        assert_eq!(
            error_code(challenge_server(None, "SSH-2.0\r\n").await),
            Code::Unreachable
        );
    }
}
