//! The consensus core of d3b: Multi-Paxos over one replicated log, for one to nine voting replicas.
//!
//! Every replica holds a copy of the log and applies its entries in order, so all replicas reach the same state. An
//! entry is *chosen* when a majority of the voters has it on disk. From then on its slot can never hold anything else,
//! whatever crashes, and whatever the network loses, duplicates or reorders.
//!
//! The core is pure. It does no I/O, reads no clock, starts no thread and draws no random numbers. The daemon, the
//! simulator and the model checker all run this code, and the same inputs always give the same outputs. The *driver*
//! around it works in a loop:
//!
//! 1. It gives [`Replica::step`] each event: a message, a command to propose, a batch that is now durable. When a
//!    timeout is due it calls [`Replica::tick`].
//! 2. It calls [`Replica::ready`] and carries out what that returns: write this batch, send these messages, apply these
//!    slots.
//!
//! # Files
//!
//! - `interface.rs`, `message.rs` and `types.rs` hold what goes in and out.
//! - `replica.rs` gives each input to the current role: `follower.rs`, `candidate.rs` or `leader.rs`. What outlives a
//!   role is in `common.rs`.
//! - `acceptor.rs` holds the promise and the accepted records. The safety of the protocol rests on it.
//! - `progress.rs`, `reads.rs` and `quorum.rs` are parts of the leader: what each peer holds, linearizable reads,
//!   counting.
//! - `configuration.rs` and `voided.rs` hold the members and how they change.
//! - `formation.rs` and `starts.rs` are for the driver, before a replica may vote: a new cluster, and old copies of a
//!   disk.
//!
//! # Words
//!
//! - **Slot**: a position in the log. **Entry**: the value in a slot.
//! - **Ballot**: a numbered attempt to lead, (round, replica). No two attempts share a ballot.
//! - **Quorum**: a majority of the voters. Any two quorums have a voter in common, and all of Paxos rests on that.
//! - **Promise**: the ballot below which a replica accepts nothing any more.
//! - **Accepted**: written to the disk of one replica, for a slot and at a ballot. Such a **record** has all three.
//! - **Chosen**: accepted by a quorum at one ballot.
//! - **Commit**: the end of the prefix of the log that is known to be chosen. **Applied**: the end of what the state
//!   machine has applied. **Log base**: the first slot that the log still holds. Always `base - 1 <= applied <= commit
//!   <= last`.
//! - **Run**: the records that a follower holds at its leader's ballot, from its commit to **upto**, without gaps.
//! - **Barrier**: the no-op that a new leader proposes after everything that it found.
//! - **Round** of heartbeats: a number in each heartbeat that its acknowledgement repeats.
//! - **Configuration**: the members of the cluster. **Epoch**: its number. **Learner**: a member that does not vote
//!   yet. **Reader**: a learner that is never promoted.
//! - **Snapshot**: the state machine as of a slot, in place of the log up to there.
//!
//! # The protocol step by step
//!
//! Paxos chooses one value for one slot (PMS §2). Multi-Paxos runs one instance per slot, and all slots share the
//! ballots and the promise (PMS §3). So one election is enough for any number of writes. `tests/consensus/golden/scenes` shows
//! each case below with every message and every write.
//!
//! ## One write (scene 01)
//!
//! 1. The driver of the leader steps [`Input::Propose`]. `Leader::propose` stamps the command with log time and a seed,
//!    and puts it into the next slot.
//! 2. [`Replica::ready`] returns the record as a batch to write and, at the same time, an `Accept` message for each
//!    peer. Many of them may be in flight to a peer, up to a limit in bytes.
//! 3. A follower takes the entry in `Acceptor::accept`. Once the entry is durable, the follower answers `Accepted`.
//! 4. `Leader::advance` counts. When a quorum holds the slot durably at the leader's ballot, the slot is chosen. The
//!    leader's own disk may be part of that quorum, but need not be.
//! 5. The next `Accept` carries the new commit. Every replica applies the slot when it knows the commit and holds the
//!    entry durably at the ballot of the leader that said so.
//!
//! ## An election (scenes 02, 03 and 13)
//!
//! 1. A follower hears no leader for an election timeout. In `start_pre_vote` it asks the voters whether they would
//!    support a campaign (Diss §9.6). This changes nothing on any disk, so a replica that was cut off cannot disturb a
//!    working leader.
//! 2. If a quorum agrees, `start_campaign` takes a ballot above every ballot that this replica has promised or seen.
//!    When the ballot is durable, the candidate sends `Prepare`. This is *phase one*, for all slots above its commit at
//!    once.
//! 3. A voter promises the ballot (`Acceptor::promise`). Once the promise is durable, it answers with the promise and
//!    all records that it holds in those slots, in chunks if there are many.
//! 4. With a quorum of promises, its own included, the candidate leads (`Replica::lead`). *Phase two* begins: for each
//!    slot it proposes the value that was accepted at the highest ballot again, now at its own ballot. Then it proposes
//!    the barrier, and then new commands.
//!
//! A campaign needs two syncs in a row, and one round trip for each chunk. With slow disks this takes longer than an
//! election timeout. So a voter's timeout starts again when its promise is durable and with every chunk that the
//! candidate asks for. Meanwhile it refuses pre-votes. A candidate whose campaign fails waits twice as long the next
//! time.
//!
//! ## A linearizable read (scenes 04 and 09)
//!
//! The leader notes its commit and sends a heartbeat. When a quorum has acknowledged that heartbeat, the noted commit
//! is the index of the read: the read is linearizable on every replica that has applied this slot (Diss §6.4). No clock
//! is involved. Details are in `reads.rs`.
//!
//! ## The end of a leadership (scenes 08 and 12)
//!
//! - A leader that hears no quorum for an election timeout steps down (check-quorum, Diss §6.2).
//! - A leader that meets a higher promise asks for pre-votes, to campaign above it.
//! - A leader that hands over tells its successor to campaign at once (Diss §3.10). It steps down at the first sign of
//!   that campaign, which may be a refusal.
//!
//! # Why it is safe
//!
//! **At most one value is chosen per slot.** This is Paxos (PMS §2.2, P2c), and it follows from two facts:
//!
//! - A ballot has one value per slot. The ballot belongs to one leader, which never uses it again: it is durable before
//!   its first `Prepare` is sent, and every campaign starts above the durable promise, also after a restart.
//! - A leader proposes the value of the highest ballot that any member of a quorum has accepted. If a value was chosen
//!   before, that quorum has a voter in common with the one that chose it, so the leader finds that value.
//!
//! This takes the members as fixed; "Changing members" below removes that assumption. Five points deserve a closer
//! look:
//!
//! 1. **A promise binds at once, but is sent only when it is durable** (`acceptor.rs`). From the moment when a
//!    `Prepare` arrives, older `Accept`s are refused. A crash before the sync undoes a promise that no other replica
//!    knows.
//! 2. **Logs have no gaps and are never truncated.** A follower takes an `Accept` that begins at or before the end of
//!    its run, and otherwise asks for what it misses. So one number acknowledges many slots. Records of older ballots
//!    after the run stay until they are overwritten, because they may be chosen. Since a ballot has one value per
//!    slot, a late or duplicate message does no harm.
//! 3. **A commit number alone does not allow a replica to apply.** If slot 7 is chosen, the record that *this* replica
//!    holds in slot 7 may still be a leftover of an older ballot. Only a record at the ballot of the leader that told
//!    the commit, or at a later ballot, is the chosen one. So a replica's own commit is the highest `min(commit heard,
//!    upto durable)` that it ever reached. After a restart it begins at the applied slot, and the leader sends the rest
//!    again (scenes 10 and 11).
//! 4. **A leader counts only what is durable at its own ballot** (scene 16). An entry that a quorum holds at older
//!    ballots is not thereby chosen (Raft §5.4.2). It is chosen when a quorum has accepted it again.
//! 5. **A leader confirms no reads before its barrier is chosen** (scene 09). A new leader has every acknowledged write
//!    in its log, but does not know yet that all of them are chosen. So its commit may be below what clients have seen.
//!    When the barrier is chosen, everything before it is chosen as well (Diss §6.4, step 1).
//!
//! **Reads are linearizable.** Every write that was acknowledged before the read was chosen at the ballot of the
//! confirming leader, or at a lower one, so it is at or below the index. At a higher ballot nothing can have been
//! chosen by then: that takes promises from a quorum, and one of those voters would have refused the heartbeat.
//! Acknowledgements of earlier heartbeats confirm nothing. The id of a follower's request is never used by two
//! processes. The request carries the follower's promise: if that is the leader's ballot, the request itself is an
//! acknowledgement that came after the reads began, and where two voters are a quorum no other is needed.
//!
//! **A replica that lost its disk never votes** (scene 14). It has forgotten its promises. The configuration names the
//! disk of every member, and a replica on another disk stays silent for good (`formation.rs`).
//!
//! **A replica on an old copy of its disk never votes** (`starts.rs`). A restored VM snapshot has the right disk id,
//! but has forgotten what was promised and accepted since. Only the other members can tell. So every process takes a
//! new *start*, and its replica votes only when the start is on the disks of a quorum, its own included. A member
//! refuses a start if the disk of its replica does not remember the last start that this member has noted.
//!
//! - *With an even number of voters n this is complete.* The last start s before the copy came back is on the disks of
//!   n/2 other voters. The copy must ask n/2 others, too. There are only n - 1 others, so one of them knows s and
//!   refuses.
//! - *With an odd number the two groups can miss each other by one voter.* Of three replicas, the first may have told s
//!   only to the second, and the copy may ask only the third. So a replica tells its start to every other member as
//!   soon as it can be reached, and after a start it waits for all reachable members, but no longer than an election
//!   takes.
//! - *One case remains.* An old copy that meets only members that were away since the copy was made cannot be
//!   recognised.
//! - A copy made after s remembers s. So a process takes a new start from time to time, and a member that notes a start
//!   also answers how far that replica has held its log.
//!
//! Clocks play no part in any of this. Timeouts, pre-votes, check-quorum, broken connections and transfers decide who
//! leads and when. They never decide what is chosen.
//!
//! # Log time
//!
//! The leader stamps each entry with its wall clock, but always above the stamps before it in its log, and never more
//! than a limit ahead of the clocks of a quorum. A later leader that proposes the entry again keeps the stamp. So
//! stamps rise along the log of any one leader.
//!
//! Phase one may find entries of several leaders, and their stamps may fall. Example: an old leader left slot 6 with a
//! minority. Later another leader, which did not know slot 6, stamped slot 5. The next leader finds both, and slot 6
//! has the earlier time. In this case neither slot 6 nor anything after it is chosen. Proof: if slot 6 had been chosen
//! at ballot b, every acceptor of that quorum would also hold, in slot 5, the value of b's leader or a chosen value,
//! which b's leader had as well. Either way that value of slot 5 would be chosen, phase one would find it (P2c), and
//! b's leader would have stamped slot 6 above it. So the new leader drops everything from the first slot on at which
//! both the ballot and the stamp fall, and puts its barrier there.
//!
//! # Changing members
//!
//! A configuration is an entry of the log. The configuration in slot s governs the slots above s, up to the next
//! configuration (PMS §3). Each change concerns one member: it adds a learner, makes a learner a voter, or removes a
//! member. Learners receive and acknowledge everything, but count in no quorum, and promise nothing to members of their
//! own configuration. A change goes like this (scenes 18 to 21):
//!
//! 1. A leader whose barrier is chosen proposes the configuration, and **nothing after it**. Phase one follows the same
//!    rule: a leader that finds a newer configuration proposes it again, and drops everything after it.
//! 2. When the configuration is chosen, each replica that holds it **adopts** it: it writes it to disk, and uses it
//!    when it is durable. Until then the replica's commit does not pass the slot, and the replica does not campaign.
//! 3. A leader that has adopted a configuration takes a **new ballot**, and runs phase one with the new quorum.
//!
//! Every message carries its sender's epoch. A replica refuses requests of an older epoch, and answers with its newer
//! configuration ([`Message::Superseded`](message::Message::Superseded)). It serves requests of a newer epoch.
//! Responses count whatever the epoch of their sender is.
//!
//! *Why that is safe.* The claim is the same as above, where "quorum" now means a quorum of the configuration that
//! governs the slot: if a value was chosen in a slot, every later ballot proposes that value there, or nothing. A
//! ballot belongs to the configuration that its leader had adopted when it campaigned. Take configuration number e,
//! chosen in slot s. The next configuration, if there is one, is chosen in slot t.
//!
//! 1. **Slots above s, up to t.** Configuration e governs them, and for ballots of e this is plain Paxos: the quorum
//!    that chose and the quorum that promised belong to one configuration.
//! 2. **Slots above t are closed to ballots of e.** A quorum of e chose slot t at some ballot b.
//!    - A ballot of e *below* b can choose nothing after t. A leader that proposes there has another value in slot t,
//!      because it would have stopped at the configuration. Runs have no gaps, so that other value would be chosen in
//!      slot t, too.
//!    - A ballot of e *above* b has a promise from an acceptor of b. Its leader finds the configuration in slot t, or
//!      already has it in the committed part of its log, and stops there. This is why **a replica with a configuration
//!      to adopt must not campaign**: it knows that slot t is chosen, so it would ask only about the slots from t + 1
//!      on, find no configuration, and propose in slots that its quorum does not govern.
//! 3. **Slots up to s, at a ballot of e.** A replica that adopted e when it was chosen holds the chosen value in each
//!    of them, and its phase one begins above s. A replica that was only told e may lack them, and proposes them again.
//!    It finds the chosen values, because **quorums of neighbouring configurations intersect**: one of its promises
//!    comes from an acceptor of slot s, which belongs to the configuration before e. That acceptor holds the slots
//!    below s in its run at the ballot that chose s, or as committed. Both are the chosen values, by induction over the
//!    ballots. No higher ballot has another value there, because it found its values by this same rule. And the
//!    acceptor accepted slot s before it promised this ballot, because e was adopted only after slot s was chosen.
//! 4. **There is one configuration for each number.** Only leaders of e propose number e + 1, in slots above s, and the
//!    first one that is chosen ends their slots. A rival may have left another configuration e + 1 with a minority,
//!    further up. The next leader may find it and propose it again. It then has no effect, because its number is not
//!    above the adopted one. A replica that receives both in one run drops the second when it adopts the first.
//!
//! *Why responses of any epoch count.* A response names the ballot, the nonce or the read that it answers. A promise
//! binds its acceptor, not a configuration: what the acceptor says about its records is true, and it refuses lower
//! ballots whatever it adopts. The receiver decides whose responses count. New members could not even wait until they
//! have adopted the configuration that adds them: they learn it from its leader, which first needs their promises.
//!
//! *Reads.* A leader of e confirms a read with a quorum of e. Could a quorum of a later configuration have acknowledged
//! a write before that? Then slot t was chosen. If it was chosen at a higher ballot than this leader's, a voter common
//! to both quorums has promised that ballot, and does not acknowledge this leader. If it was chosen at a lower ballot,
//! phase one has found the configuration in slot t. Therefore a leader that **has found a configuration has no
//! barrier** and confirms no read: it cannot know what stands after slot t (scene 21). It takes a new ballot as soon
//! as it has adopted the configuration.
//!
//! *After a restart.* A replica that adopted a configuration when it was chosen holds every slot up to it durably, as
//! chosen. So after a restart its commit is at least the configuration's slot ([`Restored::commit_durable`]), even if
//! its state machine is behind. Without this rule its phase one would ask the new members about slots of older
//! configurations. The commit of a replica that was **only told** the configuration does not begin there: it holds
//! nothing yet and must ask, by rule 3. This is the case for a replica that joins, and for one whose driver stores the
//! configuration from a [`Reply::Superseded`].
//!
//! The driver must store it. The replicas that have adopted the configuration may all have been removed by it. They
//! never campaign, and the others may lack a quorum without them. So a removed replica still answers requests with its
//! newer configuration, and does nothing else. Replicas believe such an answer only from members of their own
//! configuration.
//!
//! # Cutting logs
//!
//! The log need not keep what the state machine has applied durably. [`Input::Cut`] raises the log base. The record at
//! the base stays, because the next leader continues its log time. Paxos loses nothing: every slot below the base is
//! chosen, and its effect is in the state machine.
//!
//! A promise then contains only records from the base on, and names the base. A candidate whose commit ends below it
//! cannot learn what is chosen in between, and would take those slots for free. So it **does not lead**. A leader that
//! is asked for slots below its base answers [`Message::Behind`](message::Message::Behind), and goes on sending
//! heartbeats, which show when the follower has caught up. In both cases the driver gets a [`Reply::Behind`] and
//! fetches a snapshot (scene 22).
//!
//! A snapshot consists of the state machine as of a slot, the record in that slot, and a configuration. To install it,
//! the replica restarts with `applied` and the base at that slot:
//!
//! - The promise and the records above the slot stay, because other replicas count on them.
//! - An existing record in that slot is replaced only by one with a higher ballot.
//! - The configuration replaces an older one. It counts as held if its slot is not above the snapshot's.
//!
//! # What is left out
//!
//! - The core promotes a learner when the driver asks, and does not check whether the learner has caught up.
//! - There are no leases. No read relies on a clock.
//! - There is no defence against replicas that lie. Messages that no correct replica sends are dropped: from another
//!   cluster, out of order, with a ballot that no campaign can have reached, or with more bytes than a leader sends.
//!
//! # Papers
//!
//! - **PMS**: L. Lamport, *Paxos Made Simple*, 2001. Section 2 is Paxos for one slot, section 3 the shared ballots.
//! - **Raft**: D. Ongaro, J. Ousterhout, *In Search of an Understandable Consensus Algorithm*, 2014. Section 5.4.2
//!   shows why counting across ballots is wrong.
//! - **Diss**: D. Ongaro, *Consensus: Bridging Theory and Practice*, 2014. Sections 3.10 (transfer), 6.2
//!   (check-quorum), 6.4 (read index) and 9.6 (pre-vote).
//! - **MP**: R. van Renesse, D. Altinbuken, *Paxos Made Moderately Complex*, 2015. The whole protocol for many slots.

mod acceptor;
mod candidate;
mod common;
pub mod configuration;
mod follower;
pub mod formation;
pub mod interface;
mod leader;
pub mod message;
mod progress;
mod quorum;
mod reads;
pub mod replica;
pub mod starts;
pub mod types;
mod voided;

pub use interface::{
    ConfirmedRead, CoreSettings, Input, PeerStatus, PersistBatch, Proposal, Ready, Reply, Restored, Role, Status,
    Storage, StorageError,
};
pub use replica::Replica;
