//! Checks every object, and that each base with its segments gives the keys of the next base.

use futures_util::{StreamExt, stream};

use crate::name::{Kind, Object};
use crate::replay::Replay;
use crate::{Archive, Chain, Damage, Error, KeyRange};

/// The result of [`Archive::verify`].
#[derive(Debug, Default)]
pub struct Verification {
    /// The number of objects.
    pub objects: usize,
    /// The number of bases whose keys were rebuilt from the previous base.
    pub compared_bases: usize,
    /// Everything that is wrong with the archive.
    pub faults: Vec<Error>,
}

impl Verification {
    /// Records a fault of the archive. Any other error ends the verification.
    fn record<T>(&mut self, result: Result<T, Error>) -> Result<Option<T>, Error> {
        match result {
            Err(fault @ (Error::Damaged { .. } | Error::Gap { .. } | Error::Fork { .. })) => {
                if self.faults.iter().all(|known| known.to_string() != fault.to_string()) {
                    self.faults.push(fault);
                }
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

impl Archive<'_> {
    /// Reads and rebuilds all chains.
    ///
    /// # Errors
    /// When the bucket, the key or the directory for temporary files cannot be used.
    pub async fn verify(&self) -> Result<Verification, Error> {
        let mut verification = Verification::default();
        for chain in self.chains() {
            verification.objects += chain.bases.len() + chain.segments.len();
            self.verify_keys(chain, &mut verification).await?;
            let chain = self.without_expired(chain.clone(), &mut verification).await?;
            self.verify_remaining_segments(&chain, &mut verification).await?;
            self.without_expired(chain, &mut verification).await?;
        }
        Ok(verification)
    }

    /// An object that a retention has deleted since the listing is no fault.
    async fn without_expired(
        &self,
        mut chain: Chain,
        verification: &mut Verification,
    ) -> Result<Chain, Error> {
        if !verification.faults.is_empty()
            && let Some(newer) = self.bucket.chain(chain.id).await?
        {
            let expired = chain.expired_by(&newer);
            verification.faults.retain(|fault| {
                !matches!(fault, Error::Damaged { object, damage: Damage::Missing } if expired.contains(object))
            });
            chain.segments.retain(|it| !expired.contains(&it.name.to_string()));
        }
        Ok(chain)
    }

    async fn verify_keys(
        &self,
        chain: &Chain,
        verification: &mut Verification,
    ) -> Result<(), Error> {
        verification.faults.extend(self.check_has_base(chain).err());
        let head = chain.head().map_or(0, |it| it.name.to.revision);
        let mut rebuilt: Option<Vec<u8>> = None;
        for (position, &base) in chain.bases.iter().enumerate() {
            let next = chain.bases.get(position + 1).map_or(head, |it| it.name.to.revision);
            let last = next.min(head).max(base.name.to.revision);
            let mut replay = Replay::new(&KeyRange::all(), last, &std::env::temp_dir())?;
            let expected = rebuilt.take();
            if verification.record(replay.load_base(self, base).await)?.is_none() {
                continue;
            }
            match expected {
                Some(hash) if hash == replay.state.hash()? => verification.compared_bases += 1,
                Some(_) => verification.faults.push(Error::Mismatch(base.name.to_string())),
                None => {}
            }
            if verification.record(replay.load_segments(self, chain, base).await)?.is_some()
                && last == next
            {
                rebuilt = Some(replay.state.hash()?);
            }
        }
        Ok(())
    }

    /// A replay skips some segments, and ends at the first fault.
    async fn verify_remaining_segments(
        &self,
        chain: &Chain,
        verification: &mut Verification,
    ) -> Result<(), Error> {
        let replayed_from = chain.bases.first().filter(|_| verification.faults.is_empty());
        let is_unread = |it: &Object| {
            it.name.kind == Kind::Idle || replayed_from.is_none_or(|base| it.name.to < base.name.to)
        };
        let unread: Vec<Object> = chain.segments.iter().copied().filter(is_unread).collect();
        let total = unread.len() as u64;
        let mut downloads = self.bucket.download(unread).enumerate();
        while let Some((done, (name, pieces))) = downloads.next().await {
            self.observer.progress("checking segments", done as u64, total);
            verification
                .record(self.bucket.decode(&name, stream::iter(pieces), |_, _| Ok(())).await)?;
        }
        Ok(())
    }
}
