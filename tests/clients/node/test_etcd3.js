// The npm package etcd3, over gRPC.
const assert = require('node:assert/strict');
const { once } = require('node:events');
const net = require('node:net');
const { Etcd3, EtcdLockFailedError } = require('etcd3');

// All keys of this program are in its own namespace, as programs share the server.
const client = new Etcd3({ hosts: process.env.ENDPOINT });
const store = client.namespace('node/');

async function keysAndValues() {
  await store.put('kv/a').value('1');
  await store.put('kv/b').value(Buffer.from([0, 255]));
  assert.equal(await store.get('kv/a').string(), '1');
  assert.deepEqual(await store.get('kv/b').buffer(), Buffer.from([0, 255]));
  assert.equal(await store.get('kv/missing'), null);
  assert.deepEqual(await store.getAll().prefix('kv/').sort('Key', 'Descend').keys(), ['kv/b', 'kv/a']);
  assert.equal(await store.getAll().prefix('kv/').count(), 2);
  assert.equal((await store.delete().prefix('kv/')).deleted, '2');
  assert.deepEqual(await store.getAll().prefix('kv/'), {});
}

async function transactions() {
  await store.put('txn').value('1');
  const replace = () =>
    store.if('txn', 'Value', '==', '1').then(store.put('txn').value('2')).else(store.get('txn')).commit();
  assert.equal((await replace()).succeeded, true);
  const refused = await replace();
  assert.equal(refused.succeeded, false);
  assert.equal(refused.responses[0].response_range.kvs[0].value.toString(), '2');

  // Both read the counter before either writes it, so one of them must run again.
  await store.put('stm').value(0);
  let runs = 0;
  let bothHaveRead;
  const barrier = new Promise(resolve => { bothHaveRead = resolve; });
  const increment = () => store.stm().transact(async tx => {
    const value = await tx.get('stm').number();
    runs += 1;
    if (runs === 2) bothHaveRead();
    await barrier;
    await tx.put('stm').value(value + 1);
  });
  await Promise.all([increment(), increment()]);
  assert.equal(await store.get('stm').number(), 2);
  assert.equal(runs, 3);
}

async function watches() {
  const watcher = await store.watch().prefix('watch/').withPreviousKV().create();
  const put = once(watcher, 'put');
  const { header } = await store.put('watch/a').value('1');
  const [created] = await put;
  assert.equal(created.key.toString(), 'watch/a');
  assert.equal(created.value.toString(), '1');
  assert.equal(created.mod_revision, header.revision);

  const removal = once(watcher, 'delete');
  await store.delete().key('watch/a');
  const [deleted, previous] = await removal;
  assert.equal(deleted.key.toString(), 'watch/a');
  assert.equal(previous.value.toString(), '1');
  await watcher.cancel();

  const history = store.watch().key('watch/a').startRevision(header.revision).watcher();
  const [past] = await once(history, 'put');
  assert.equal(past.mod_revision, header.revision);
  await history.cancel();
}

// Forwards connections to the server. `cut` closes them, as a load balancer closes idle connections.
async function startBalancer() {
  const { hostname, port } = new URL(process.env.ENDPOINT);
  const sockets = new Set();
  const listener = net.createServer(near => {
    const far = net.connect(port, hostname);
    for (const socket of [near, far]) {
      sockets.add(socket);
      socket.on('error', () => {}).on('close', () => { near.destroy(); far.destroy(); sockets.delete(socket); });
    }
    near.pipe(far).pipe(near);
  });
  await once(listener.listen(0, '127.0.0.1'), 'listening');
  return {
    address: `127.0.0.1:${listener.address().port}`,
    cut: () => sockets.forEach(socket => socket.destroy()),
    close: () => listener.close(),
  };
}

// Without events, the library resumes a watcher after the header of the last `created` response.
async function quietWatchBehindBalancer() {
  const balancer = await startBalancer();
  const behind = new Etcd3({ hosts: balancer.address });
  let previous = await store.put('busy').value('1');
  const watcher = await behind.namespace('node/').watch().key('quiet').create();
  // An error of the watcher rejects `once`, or ends the program.
  const event = once(watcher, 'put');
  for (let round = 0; round < 5; round += 1) {
    await store.put('busy').value('1');
    const latest = await store.put('busy').value('2');
    balancer.cut();
    await once(watcher, 'connected');
    // The watcher has just resumed after this revision, and may still be catching up.
    await client.kv.compact({ revision: previous.header.revision, physical: true });
    previous = latest;
  }
  const { header } = await store.put('quiet').value('1');
  const [pair] = await event;
  assert.equal(pair.mod_revision, header.revision);
  await watcher.cancel();
  behind.close();
  balancer.close();
}

async function leases() {
  const lease = store.lease(60);
  await once(lease, 'keepaliveSucceeded');
  await lease.put('lease').value('1');
  assert.equal(await store.get('lease'), '1');
  assert.equal((await lease.keepaliveOnce()).TTL, '60');
  await lease.revoke();
  assert.equal(await store.get('lease'), null);
}

async function locks() {
  const lock = await store.lock('lock').acquire();
  await assert.rejects(store.lock('lock').acquire(), EtcdLockFailedError);
  await lock.release();
  assert.equal(await store.lock('lock').do(() => 'done'), 'done');
}

async function elections() {
  const election = store.election('election', 60);
  const first = election.campaign('first');
  await first.wait();
  assert.equal(await election.leader(), 'first');

  const observer = await election.observe();
  const second = election.campaign('second');
  const won = second.wait();
  await once(second, '_isWaiting'); // its key exists, and it watches that of the first
  assert.equal(await election.leader(), 'first');
  await first.resign();
  await won;
  assert.equal(await election.leader(), 'second');
  while (observer.leader() !== 'second') await once(observer, 'change');
  await observer.cancel();
  await second.resign();
}

// Replaced at the end. Without this, Node.js exits with 0 when a promise never settles.
process.exitCode = 1;
(async () => {
  for (const test of [keysAndValues, transactions, watches, quietWatchBehindBalancer, leases, locks, elections]) {
    console.log(test.name);
    await test();
  }
  client.close();
  process.exitCode = 0;
})();
