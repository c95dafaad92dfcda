//! A device cannot hide what it has done.

use super::*;
use crate::device_actions::{MAX_PER_KIND, actions_of_device};
use proto::message::ActionKind;

#[test]
fn a_flood_displaces_no_action_and_is_counted() {
    let Fixture { mut world, private, .. } = Fixture::new();
    let laptop =
        &mut world.enter_with(9, User::Owner, None, Some(CredentialId::Device("laptop".into()))).expect("opens");
    for name in (0..MAX_PER_KIND + 5).map(|number| format!("s{number}")) {
        let delete = HistoryRequest::DeleteSnapshot { name: name.clone() };
        for request in [HistoryRequest::CreateSnapshot { name, mark: private.mark }, delete.clone(), delete] {
            world.response_to(laptop, Extension::History(request));
        }
    }
    world.response_to(laptop, Extension::History(HistoryRequest::Purge { before: None }));
    world.set_members(laptop, &MEMBERS[..1]).expect("revokes");

    let actions = actions_of_device(&mut world.kv, NAMESPACE, "laptop");
    assert_eq!(actions[0].kind, ActionKind::DeletedSnapshot { name: "s0".into(), mark: private.mark.id });
    assert_eq!(actions[MAX_PER_KIND - 1].unlisted, 5);
    let removal = ActionKind::ChangedMember { user: User::Reader.key().name, from: Some(Role::Reader), to: None };
    assert!(actions[MAX_PER_KIND..].iter().map(|action| &action.kind).eq(&[ActionKind::PurgedHistory, removal]));
    assert_eq!(actions_of_device(&mut world.kv, NAMESPACE, "lap"), []);
    assert_eq!(actions_of_device(&mut world.kv, User::Writer.key().home, "laptop"), []);
    world.assert_consistent();
    world.assert_replayable();
}
