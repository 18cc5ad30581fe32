//! Round-trip and malformed-input tests of the message encoding.

use proptest::prelude::*;

use super::*;

fn peer() -> impl Strategy<Value = PeerId> {
    any::<[u8; 32]>().prop_map(|seed| {
        libp2p::identity::Keypair::ed25519_from_bytes(seed).expect("any 32 bytes are a seed").public().into()
    })
}

fn versioned<T: std::fmt::Debug>(value: impl Strategy<Value = T>) -> impl Strategy<Value = Option<Versioned<T>>> {
    proptest::option::of((1u64.., any::<u32>(), value).prop_map(|(version, age_ms, value)| Versioned {
        version,
        age_ms,
        value,
    }))
}

fn process() -> impl Strategy<Value = Process> {
    any::<(u64, u64)>().prop_map(|(started_ms, nonce)| Process { started_ms, nonce })
}

fn incarnation() -> impl Strategy<Value = Incarnation> {
    (any::<u64>(), process()).prop_map(|(rank, process)| Incarnation { rank, process })
}

fn liveness() -> impl Strategy<Value = Liveness> {
    prop_oneof![Just(Liveness::Up), Just(Liveness::Suspect), Just(Liveness::Down)]
}

fn part() -> impl Strategy<Value = Part> {
    (0..=Part::DEPTH_MAX, any::<u8>()).prop_map(|(depth, index)| Part { depth, index })
}

fn news() -> impl Strategy<Value = News> {
    let marks = any::<(u32, u16, u16, u16)>();
    (marks, liveness(), 0..64_u8).prop_map(|((member, process, version, status), liveness, age)| News {
        member,
        process,
        version,
        status: Status::from_bits(status),
        liveness,
        age,
    })
}

fn advert() -> impl Strategy<Value = Advert> {
    let status = versioned(any::<u16>().prop_map(Status::from_bits));
    let facts = versioned(proptest::collection::vec(any::<u8>(), 0..200).prop_map(Bytes::from));
    let sighting = proptest::option::of(
        (process(), any::<u8>()).prop_map(|(of, byte)| Sighting { of, signature: [byte; SIGNATURE_BYTES] }),
    );
    (peer(), incarnation(), sighting, liveness(), status, facts).prop_map(
        |(origin, incarnation, sighting, liveness, status, facts)| Advert {
            origin,
            incarnation,
            sighting,
            liveness,
            status,
            facts,
        },
    )
}

fn entries() -> impl Strategy<Value = Vec<(PeerId, Stamp)>> {
    let stamp = (incarnation(), any::<u64>(), liveness(), any::<u64>())
        .prop_map(|(incarnation, status, liveness, facts)| Stamp { incarnation, status, liveness, facts });
    proptest::collection::vec((peer(), stamp), 0..4)
}

fn message() -> impl Strategy<Value = Message> {
    prop_oneof![
        proptest::collection::vec(advert(), 0..4).prop_map(Message::Delta),
        (part(), entries()).prop_map(|(part, entries)| Message::Digest(part, entries)),
        entries().prop_map(Message::Wanted),
        incarnation().prop_map(|incarnation| Message::Bye { incarnation }),
        (part(), any::<u32>()).prop_map(|(part, summary)| Message::Pulse { part, summary }),
        proptest::collection::vec(news(), 0..4).prop_map(Message::News),
        Just(Message::Ask),
        Just(Message::Answer),
    ]
}

proptest! {
    #[test]
    fn messages_survive_the_round_trip(message in message()) {
        prop_assert_eq!(Message::decode(message.encode()), Ok(message));
    }

    #[test]
    fn arbitrary_bytes_are_a_canonical_message_or_an_error(
        bytes in proptest::collection::vec(any::<u8>(), 0..400),
    ) {
        let bytes = Bytes::from(bytes);
        if let Ok(message) = Message::decode(bytes.clone()) {
            prop_assert_eq!(message.encode(), bytes);
        }
    }

    #[test]
    fn a_damaged_message_never_panics(message in message(), at in any::<prop::sample::Index>(), to in any::<u8>()) {
        let mut bytes = message.encode().to_vec();
        let at = at.index(bytes.len());
        bytes[at] = to;
        let _ = Message::decode(bytes.clone().into());
        bytes.truncate(at);
        // `News` has no count, so a truncated one can still be valid.
        let shorter = Message::decode(bytes.into());
        prop_assert!(matches!(shorter, Err(_) | Ok(Message::News(_))));
    }

    #[test]
    fn the_size_of_an_advert_is_known_before_it_is_encoded(advert in advert()) {
        let alone = Message::Delta(vec![advert.clone()]).encode().len();
        prop_assert_eq!(advert_bytes(&advert), alone - 3);
    }
}

#[test]
fn oversized_counts_are_refused_before_anything_is_read() {
    let digest = Bytes::from_static(&[2, 0, 0, 0xff, 0xff]);
    assert_eq!(Message::decode(digest), Err(DecodeError::Entries { entries: 0xffff }));
    let mut facts = BytesMut::new();
    facts.put_u8(1);
    facts.put_u16_le(1);
    put_peer(&mut facts, &PeerId::random());
    put_incarnation(&mut facts, Incarnation::default());
    facts.put_u8(HAS_FACTS);
    facts.put_u64_le(1);
    facts.put_u32_le(0);
    facts.put_u32_le(u32::MAX);
    assert_eq!(Message::decode(facts.freeze()), Err(DecodeError::Facts { bytes: u32::MAX as usize }));
}

#[test]
fn digest_entry_size_matches_its_constant() {
    let peer = libp2p::identity::Keypair::generate_ed25519().public().to_peer_id();
    let one = Message::Digest(Part::default(), vec![(peer, Stamp::default())]).encode();
    assert_eq!(one.len(), 5 + DIGEST_ENTRY_BYTES);
}
