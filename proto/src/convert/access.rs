//! Conversion of the roles of members.

use dagmar_common::member::Role;

use super::MalformedMessage;
use crate::v1;

pub fn role_from_wire(number: i32) -> Result<Role, MalformedMessage> {
    Ok(match v1::Role::try_from(number) {
        Ok(v1::Role::Viewer) => Role::Viewer,
        Ok(v1::Role::Submitter) => Role::Submitter,
        Ok(v1::Role::Operator) => Role::Operator,
        Ok(v1::Role::Admin) => Role::Admin,
        Ok(v1::Role::Worker) => Role::Worker,
        Ok(v1::Role::Peer) => Role::Peer,
        Ok(v1::Role::Unspecified) | Err(_) => return Err(MalformedMessage("role")),
    })
}

pub fn role_to_wire(role: Role) -> i32 {
    let role = match role {
        Role::Viewer => v1::Role::Viewer,
        Role::Submitter => v1::Role::Submitter,
        Role::Operator => v1::Role::Operator,
        Role::Admin => v1::Role::Admin,
        Role::Worker => v1::Role::Worker,
        Role::Peer => v1::Role::Peer,
    };
    role.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_role_round_trips() {
        for role in Role::ALL {
            assert_eq!(role_from_wire(role_to_wire(role)), Ok(role));
        }
        assert_eq!(role_from_wire(0), Err(MalformedMessage("role")));
        assert_eq!(role_from_wire(99), Err(MalformedMessage("role")));
    }
}
