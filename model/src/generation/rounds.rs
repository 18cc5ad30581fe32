//! The body of the generation loop. Each round runs one forward pass and emits the resulting tokens. The pass is either
//! an ordinary decode step or the verification of a window of drafts.

use super::{Driver, Guide};
use crate::{
    nn::batch::Want,
    serve::Advanced,
    speculation::{Masks, Speculation},
    text::{
        grammar::{Allowed, Constraint},
        sampling::Choice,
        sequence::{Emitted, FinishReason, Sequence, SequenceError},
    },
};

/// Like [`generate`](super::generate), with speculative decoding. Both emit the same tokens.
pub async fn generate_speculating<D: Driver, G: Guide<D::Error>>(
    driver: &mut D,
    mut sequence: Sequence,
    mut guide: G,
    mut prefilled: Option<Vec<f32>>,
    mut speculation: Speculation,
) -> Result<(Sequence, FinishReason), D::Error> {
    let is_free = guide.is_free();
    // Computes the token masks of drafts, and so runs ahead of `guide`.
    let mut draft_masks = Masks::new(None);
    loop {
        let mut windows = Vec::new();
        if speculation.is_on() {
            let rows = speculation.plan(&sequence, driver.verifier()).await;
            let mut masks = vec![None; rows.len()];
            if !is_free && !rows.is_empty() {
                if speculation.is_idle() {
                    draft_masks = Masks::new(guide.constraint().cloned());
                }
                (masks, draft_masks) = D::spawn(move || (draft_masks.extend(&rows), draft_masks)).await;
            }
            windows = speculation.send(&sequence, masks);
        }
        let oldest_window = speculation.oldest();
        let yielded = if oldest_window.is_some() {
            let verdict = driver.verify(speculation.tokens(), windows).await?;
            verdict.map(|verdict| speculation.receive(verdict).into_iter().map(Next::Chosen).collect())
        } else {
            let next;
            (guide, next) = step(driver, &mut sequence, guide, is_free, prefilled.take(), &mut speculation).await?;
            Some(vec![next])
        };
        let Some(yielded) = yielded else {
            // The driver refused the drafts or lost its session.
            speculation.restart();
            driver.between_tokens(&mut sequence).await?;
            continue;
        };
        for next in yielded {
            // An unconstrained token that is already chosen or shortlisted is cheap to accept, so it needs no other thread.
            let is_cheap = matches!(next, Next::Chosen(_) | Next::Logits(Advanced { shortlist: Some(_), .. }, _));
            let is_in_place = is_free && (is_cheap || driver.samples_in_place());
            let sample = move || accept(&mut sequence, &mut guide, next).map(|emitted| (sequence, guide, emitted));
            let emitted;
            (sequence, guide, emitted) = if is_in_place { sample()? } else { D::spawn(sample).await? };
            speculation.accept(emitted.token);
            driver.emit(emitted).await?;
            if sequence.finish().is_some() {
                break;
            }
        }
        if let Some(window) = oldest_window {
            // The newest token is only sampled, and is the input of the next pass.
            let kept = &sequence.tokens()[window.start..sequence.tokens().len() - 1];
            driver.keep(window, kept, speculation.take_counts())?;
        }
        if let Some(reason) = sequence.finish() {
            return Ok((sequence, reason));
        }
        driver.between_tokens(&mut sequence).await?;
    }
}

/// Runs the sequence's next input without drafts. With local sampling, the token mask is computed during the forward
/// pass.
async fn step<D: Driver, G: Guide<D::Error>>(
    driver: &mut D,
    sequence: &mut Sequence,
    mut guide: G,
    is_free: bool,
    mut prefilled: Option<Vec<f32>>,
    speculation: &mut Speculation,
) -> Result<(G, Next), D::Error> {
    let allows_all = is_free || guide.constraint().is_some_and(Constraint::allows_all);
    let want = match sequence.top() {
        Some(count) if allows_all => Want::Top(count),
        _ => Want::Last,
    };
    let mut mask = if allows_all {
        Mask::Ready(guide, None)
    } else {
        Mask::Pending(D::spawn(move || guide.allowed().map(|allowed| (guide, allowed))))
    };
    let advanced = loop {
        if let Some(logits) = prefilled.take() {
            break Advanced { logits, ..Advanced::default() };
        }
        if driver.samples_remotely() {
            let (guide, allowed) = mask.wait().await?;
            let query = sequence.query(allowed.clone());
            if let Some(choice) = driver.sample(sequence.next_input(), &query).await? {
                return Ok((guide, Next::Chosen(choice)));
            }
            mask = Mask::Ready(guide, allowed);
        } else if let Some(advanced) = driver.try_advance(sequence.next_input(), want).await? {
            break advanced;
        }
        // The driver lost its session. Let it open another, and retry.
        speculation.restart();
        driver.between_tokens(sequence).await?;
    };
    let (guide, allowed) = mask.wait().await?;
    Ok((guide, Next::Logits(advanced, allowed)))
}

fn accept<E: From<SequenceError>>(
    sequence: &mut Sequence,
    guide: &mut impl Guide<E>,
    next: Next,
) -> Result<Emitted, E> {
    sequence.suspend_stops(guide.is_reasoning());
    let emitted = match next {
        Next::Chosen(choice) => sequence.accept_choice(choice)?,
        Next::Logits(Advanced { logits, shortlist: Some(shortlist), .. }, _) => {
            sequence.accept_among(&logits, &shortlist)?
        }
        Next::Logits(Advanced { logits, .. }, allowed) => sequence.accept_allowed(&logits, allowed.as_ref())?,
    };
    guide.accept(&emitted)?;
    Ok(emitted)
}

/// The result of a forward pass for one token.
enum Next {
    Logits(Advanced, Option<Allowed>),
    Chosen(Choice),
}

/// The guide and its token mask, which another thread may still be computing. An unconstrained guide is always `Ready`.
enum Mask<G, F> {
    Ready(G, Option<Allowed>),
    Pending(F),
}

impl<G, E, F: Future<Output = Result<(G, Option<Allowed>), E>>> Mask<G, F> {
    async fn wait(self) -> F::Output {
        match self {
            Self::Ready(guide, allowed) => Ok((guide, allowed)),
            Self::Pending(pending) => pending.await,
        }
    }
}
