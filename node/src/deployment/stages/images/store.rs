//! The images of an entry node's running requests, and the rows of those that were encoded last.
//!
//! An image is encoded when an engine first asks for it, once for all engines that wait. The encoding belongs to the
//! requests, so it survives a change of route and is cancelled with the last of them.

use std::collections::{BTreeMap, VecDeque};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};

use coel_api::service::ServiceError;
use coel_model::nn::images::ImageRows;
use coel_model::serve::images::{ImageReply, ImageSource};
use coel_os::sync::lock;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use crate::deployment::hosting::loans::{Charge, Loans};

/// The size limit of the recent rows, which always include the latest image. A cached prefix often ends inside an
/// image, so the next turn needs that one again.
const RECENT_BYTES_MAX: usize = 64 << 20;

type Key = [u8; 32];
type Encode = Box<dyn Fn() -> BoxFuture<'static, Result<Vec<f32>, ServiceError>> + Send>;

/// The images for one model. Cloning is cheap.
#[derive(Clone, Default)]
pub(crate) struct ImageStore {
    state: Arc<Mutex<State>>,
    loans: Loans,
}

#[derive(Default)]
struct State {
    offered: BTreeMap<Key, Offered>,
    /// The most recently used first.
    recent: VecDeque<(Key, ImageRows, Charge)>,
}

struct Offered {
    /// The number of live [`Offer`]s of this image.
    offers: usize,
    encode: Encode,
    /// Engines ask from their compute threads.
    runtime: Handle,
    encoding: Option<AbortOnDropHandle<()>>,
    waiters: Vec<ImageReply>,
    failure: Option<ServiceError>,
}

/// Keeps an image available to engines until it is dropped.
pub(crate) struct Offer {
    store: ImageStore,
    key: Key,
}

impl ImageStore {
    pub fn new(loans: Loans) -> Self {
        Self { state: Arc::default(), loans }
    }

    /// Counts `rows` against the node's memory.
    pub(super) fn charge(&self, rows: &[f32]) -> Charge {
        self.loans.charge_rows(size_of_val(rows) as u64)
    }

    pub fn offer(&self, key: Key, encode: Encode) -> Offer {
        let new = Offered {
            offers: 0,
            encode,
            runtime: Handle::current(),
            encoding: None,
            waiters: Vec::new(),
            failure: None,
        };
        lock(&self.state).offered.entry(key).or_insert(new).offers += 1;
        Offer { store: self.clone(), key }
    }

    /// Frees the recent rows.
    pub fn clear(&self) {
        lock(&self.state).recent.clear();
    }

    /// Sends an image's rows to `reply`, now or once they are encoded. Never waits.
    pub fn ask(&self, key: Key, may_encode: bool, reply: ImageReply) {
        let State { offered, recent } = &mut *lock(&self.state);
        let Some(image) = offered.get_mut(&key) else {
            _ = reply.send(Err("the request has ended".into()));
            return;
        };
        if let Some(found) = recent.iter().position(|(other, ..)| *other == key).and_then(|at| recent.remove(at)) {
            let (_, rows, _) = &found;
            _ = reply.send(Ok(rows.clone()));
            recent.push_front(found);
            return;
        }
        if !may_encode {
            _ = reply.send(Err("the image would have to be encoded again".into()));
            return;
        }
        image.waiters.retain(|waiter| !waiter.is_closed());
        image.waiters.push(reply);
        image.encoding.get_or_insert_with(|| {
            let store = self.clone();
            let rows = AssertUnwindSafe((image.encode)()).catch_unwind();
            // Engines wait without a timeout, so even a panic must answer them.
            let panicked = |_| Err(ServiceError::Internal("encoding an image panicked; see the node's log".into()));
            let encode = async move { store.finish(key, rows.await.unwrap_or_else(panicked).map(Arc::from)) };
            AbortOnDropHandle::new(image.runtime.spawn(encode))
        });
    }

    fn finish(&self, key: Key, result: Result<ImageRows, ServiceError>) {
        let State { offered, recent } = &mut *lock(&self.state);
        if let Some(image) = offered.get_mut(&key) {
            image.encoding = None;
            image.failure = result.clone().err();
            for waiter in image.waiters.drain(..) {
                _ = waiter.send(result.clone().map_err(|it| it.to_string()));
            }
        }
        if let Ok(rows) = result {
            // Evict the older rows that exceed the size limit together with the new ones.
            let mut bytes = size_of_val(&*rows);
            recent.retain(|(_, older, _)| {
                bytes += size_of_val(&**older);
                // Rows that a session still reads would not be freed, so they stay counted.
                bytes <= RECENT_BYTES_MAX || Arc::strong_count(older) > 1
            });
            recent.push_front((key, rows.clone(), self.charge(&rows)));
        }
    }
}

impl ImageSource for ImageStore {
    fn fetch(&self, key: Key, reply: ImageReply) {
        self.ask(key, true, reply);
    }
}

impl Offer {
    /// Why the latest encoding failed. Engines and stages pass on only the message.
    pub fn failure(&self) -> Option<ServiceError> {
        lock(&self.store.state).offered.get(&self.key)?.failure.clone()
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        lock(&self.store.state).offered.retain(|key, image| {
            if *key == self.key {
                image.offers -= 1;
            }
            image.offers > 0
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    type Encodings = mpsc::UnboundedReceiver<oneshot::Sender<Result<Vec<f32>, ServiceError>>>;

    /// Offers an image whose encodings the test completes.
    fn offer(store: &ImageStore, key: u8) -> (Offer, Encodings) {
        let (started, encodings) = mpsc::unbounded_channel();
        let encode: Encode = Box::new(move || {
            let (finish, result) = oneshot::channel();
            started.send(finish).unwrap();
            Box::pin(async { result.await.unwrap() })
        });
        (store.offer([key; 32], encode), encodings)
    }

    fn ask(store: &ImageStore, key: u8, may_encode: bool) -> oneshot::Receiver<Result<ImageRows, String>> {
        let (reply, rows) = oneshot::channel();
        store.ask([key; 32], may_encode, reply);
        rows
    }

    #[tokio::test]
    async fn one_encoding_serves_a_new_route_another_request_and_the_next_turn() {
        let store = ImageStore::default();
        let ((first, mut encodings), (second, _)) = (offer(&store, 1), offer(&store, 1));
        assert!(ask(&store, 1, false).await.unwrap().is_err() && encodings.is_empty());
        drop((ask(&store, 1, true), first));
        let rows = ask(&store, 1, true);
        encodings.try_recv().unwrap().send(Ok(vec![0.5])).unwrap();
        assert!(*rows.await.unwrap().unwrap() == [0.5] && encodings.is_empty());
        drop(second);
        assert!(ask(&store, 1, true).await.unwrap().is_err());
        let _next_turn = offer(&store, 1);
        assert_eq!(*ask(&store, 1, false).await.unwrap().unwrap(), [0.5]);
    }

    #[tokio::test]
    async fn a_failed_encoding_is_tried_again_and_the_last_request_cancels_it() {
        let (store, error) = (ImageStore::default(), ServiceError::Busy("why".into()));
        let (offer, mut encodings) = offer(&store, 1);
        let rows = ask(&store, 1, true);
        encodings.try_recv().unwrap().send(Err(error.clone())).unwrap();
        assert_eq!((rows.await.unwrap(), offer.failure()), (Err("why".into()), Some(error)));
        let rows = ask(&store, 1, true);
        drop(offer);
        encodings.try_recv().unwrap().closed().await;
        assert!(rows.await.is_err());
    }

    #[tokio::test]
    async fn the_least_recently_used_rows_are_dropped_and_the_rest_are_counted() {
        let (store, half) = (ImageStore::default(), || ImageRows::from(vec![0.0; RECENT_BYTES_MAX / 8]));
        let _offers = [1, 2, 3].map(|key| offer(&store, key));
        let has = |key| ask(&store, key, false).try_recv().unwrap().is_ok();
        for key in [1, 2, 3] {
            store.finish([key; 32], Ok(half()));
            assert!(has(1));
        }
        assert_eq!([2, 3].map(has), [false, true]);
        let halves = || store.loans.accounts().row_bytes as usize / (RECENT_BYTES_MAX / 2);
        let _prefilling = [1, 3].map(|key| ask(&store, key, false));
        assert_eq!(halves(), 2);
        store.finish([2; 32], Ok(half()));
        assert_eq!(halves(), 3);
        store.clear();
        assert_eq!(halves(), 0);
    }
}
