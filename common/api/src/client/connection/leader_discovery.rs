//! Learns the addresses of a cluster's coordinators, and connects to the leader.

use dagmar_proto::v1;
use dagmar_proto::v1::cluster_service_client::ClusterServiceClient;
use dagmar_types::error::Error;

use super::{Address, AddressList, Connection, Credentials, connect};

/// Connects to the leader if it can be reached, else to another coordinator, which forwards calls.
pub async fn connect_to_leader(
    addresses: &AddressList,
    credentials: &Credentials,
) -> Result<Connection, Error> {
    let connection = connect(addresses, credentials).await?;
    // `connect` has moved the address that responded to the front.
    let first = addresses.first();
    if let Some(to_leader) =
        connect_to_leader_via(&first, connection.clone(), addresses, credentials).await
    {
        return Ok(to_leader);
    }

    // The first coordinator named no leader. It may be cut off from the others, or removed from the
    // cluster, so ask the others.
    for other in addresses.all().into_iter().filter(|other| *other != first) {
        let Ok(other_connection) = connect_at(&other, addresses, credentials).await else {
            continue;
        };
        if let Some(to_leader) =
            connect_to_leader_via(&other, other_connection, addresses, credentials).await
        {
            return Ok(to_leader);
        }
    }
    Ok(connection)
}

/// Connects to the leader according to the coordinator at `address`. If the leader is unreachable,
/// returns `connection`, whose coordinator forwards calls. None if no usable leader is named.
async fn connect_to_leader_via(
    address: &Address,
    connection: Connection,
    addresses: &AddressList,
    credentials: &Credentials,
) -> Option<Connection> {
    let leader = discover_members(addresses, credentials, connection.clone()).await?;
    if leader == *address {
        addresses.prefer(address);
        return Some(connection);
    }
    let Ok(to_leader) = connect_at(&leader, addresses, credentials).await else {
        return Some(connection);
    };
    addresses.prefer(&leader);
    Some(to_leader)
}

/// Connects to one coordinator. If the connection breaks, it may be reopened at any address.
async fn connect_at(
    address: &Address,
    addresses: &AddressList,
    credentials: &Credentials,
) -> Result<Connection, Error> {
    let candidates = addresses.only(address);
    let connection = connect(&candidates, credentials).await?;
    // The connection keeps this list for reconnecting. `connect` tries every address in the list, so
    // the others can only be added afterwards.
    candidates.extend(addresses.all());
    Ok(connection)
}

/// Learns the addresses of all coordinators from one of them, and returns the leader's.
pub async fn discover_members(
    addresses: &AddressList,
    credentials: &Credentials,
    connection: Connection,
) -> Option<Address> {
    // This token may only be sent to its `https://` URL. Besides, the coordinators behind that URL
    // may be unreachable from here.
    if matches!(credentials, Credentials::ApiToken(_)) {
        return None;
    }
    let result = ClusterServiceClient::new(connection)
        .list_members(v1::ListMembersRequest {})
        .await;

    // Discovery is optional, so treat an error like a single coordinator, which lists no members.
    let members = result.map_or_else(|_| Vec::new(), |response| response.into_inner().members);
    addresses.extend(
        members
            .iter()
            .filter_map(|member| usable_address(member, credentials)),
    );
    let leader = members.iter().find(|member| member.is_leader)?;
    usable_address(leader, credentials)
}

/// None if the credentials must not be sent to the member: a local token travels in plain text.
pub(super) fn usable_address(
    member: &v1::Coordinator,
    credentials: &Credentials,
) -> Option<Address> {
    let address = Address::parse(&member.address).ok()?;
    if matches!(credentials, Credentials::Token(_)) && !address.is_loopback() {
        return None;
    }
    Some(address)
}
