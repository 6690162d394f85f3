// Three nodes on loopback, with topics, producers and consumer groups for the page to show.

const { execFile, spawn } = require('node:child_process');
const { randomBytes, randomInt } = require('node:crypto');
const { once } = require('node:events');
const fs = require('node:fs');
const net = require('node:net');
const os = require('node:os');
const { setTimeout: sleep } = require('node:timers/promises');
const { promisify } = require('node:util');
const { CompressionTypes, Kafka, Partitioners, logLevel } = require('kafkajs');

// This limit only ends what hangs.
const PATIENCE_MS = Number(process.env.PATIENCE_MS ?? 180_000);
const TIMEOUTS = fs.readFileSync(`${__dirname}/../harness/timeouts.txt`, 'utf8').trim().split('\n').map(line => line.split('='));
const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith('HIGHWATER_')));

async function until(what, check) {
  for (const began = Date.now(); !(await check()); await sleep(200)) {
    if (Date.now() - began > PATIENCE_MS) throw new Error(`waited in vain for ${what}`);
  }
}

// The ports are below the ephemeral ones, so that the kernel gives none of them away before a node binds it.
async function freeAddresses(count) {
  const addresses = [];
  for (let port = randomInt(15_000, 30_000); addresses.length < count; port++) {
    const server = net.createServer().listen(port, '127.0.0.1');
    if (await once(server, 'listening').catch(() => false)) {
      await once(server.close(), 'close');
      addresses.push(`127.0.0.1:${port}`);
    }
  }
  return addresses;
}

class Cluster {
  nodes = [];
  isProducing = true;

  constructor(binary) {
    this.binary = binary;
    this.folder = fs.mkdtempSync(`${os.tmpdir()}/highwater-page-`);
    process.on('SIGTERM', () => process.exit(1));
    process.on('exit', () => {
      for (const node of this.nodes) node.process?.kill('SIGKILL');
      fs.rmSync(this.folder, { recursive: true, maxRetries: 10 });
    });
  }

  async start() {
    const free = await freeAddresses(9);
    fs.writeFileSync(`${this.folder}/secret`, randomBytes(16).toString('hex'));
    this.nodes = [1, 2, 3].map(id => ({ id, kafka: free.pop(), peers: free.pop(), admin: free.pop() }));
    for (const node of this.nodes) {
      const keys = {
        profile: 'dev', 'cores.shard_count': 2, 'log.level': 'error', 'admin.addr': node.admin,
        'storage.data_dir': `${this.folder}/${node.id}`, 'security.cluster_secret_file': `${this.folder}/secret`,
        'cluster.mode': 'cluster', 'cluster.node_id': node.id, 'cluster.rack': `rack-${'abc'[node.id - 1]}`,
        'cluster.client_addr': node.kafka, 'cluster.cluster_addr': node.peers, 'cluster.seeds': this.nodes.map(seed => seed.peers),
        'cluster.replication.catch_up_bytes_per_second': '1MiB',
        'cluster.balance': 'advise',
      };
      const flags = [...TIMEOUTS, ...Object.entries(keys)].map(([key, value]) => `--set=${key}=${value}`);
      node.process = spawn(this.binary, flags, { env, stdio: ['ignore', 'ignore', 'inherit'] });
    }
    for (const { id, admin } of this.nodes) {
      await until(`node ${id}`, () => fetch(`http://${admin}/readyz`).then(answer => answer.ok, () => false));
    }
    const patience = { retry: { retries: 12 }, connectionTimeout: 30_000, requestTimeout: 120_000 };
    this.kafka = new Kafka({ brokers: this.nodes.map(node => node.kafka), clientId: 'shop', logLevel: logLevel.NOTHING, ...patience });
    this.admin = this.kafka.admin();
    this.producer = this.kafka.producer({ createPartitioner: Partitioners.DefaultPartitioner, idempotent: true });
    await Promise.all([this.admin.connect(), this.producer.connect()]);
  }

  run(...words) {
    return promisify(execFile)(this.binary, words.map(String), { env });
  }

  createTopic(name, partitions, replicas) {
    return this.run('topic', 'create', name, '-p', partitions, '-r', replicas, '-b', this.nodes[0].kafka, '--timeout', 300);
  }

  /** Fills the topic `audit` with these values, and commits an offset of a group in it. */
  async fillAudit(values, groupId, offset) {
    const configEntries = [{ name: 'retention.ms', value: '-1' }];
    await this.admin.createTopics({ timeout: 120_000, topics: [{ topic: 'audit', configEntries, replicaAssignment: [{ partition: 0, replicas: [2, 1, 3] }] }] });
    const messages = values.map((value, at) => ({ value, headers: { source: 'test' }, timestamp: Date.UTC(2020, 0, 1, 0, at) }));
    await this.producer.send({ topic: 'audit', compression: CompressionTypes.GZIP, messages });
    await this.admin.setOffsets({ groupId, topic: 'audit', partitions: [{ partition: 0, offset }] });
  }

  async startTraffic() {
    const topics = [['orders', 6, 30], ['page-views', 4, 40], ['payments', 3, 12]];
    for (const [name, partitions] of topics) await this.createTopic(name, partitions, 3);
    const consumer = this.kafka.consumer({ groupId: 'billing', minBytes: 100_000, maxWaitTimeInMs: 1000 });
    await consumer.subscribe({ topic: 'orders' });
    await consumer.run({ eachBatch: async () => {} });
    let id = 0;
    const message = () => ({ key: `customer-${++id % 37}`, value: JSON.stringify({ id, cents: (id * 7919) % 20_000, status: 'placed' }) });
    (async () => {
      for (; this.isProducing; await sleep(400)) {
        const topicMessages = topics.map(([topic, , length]) => ({ topic, messages: Array.from({ length }, message) }));
        // Sends fail while a node is down.
        await this.producer.sendBatch({ topicMessages }).catch(() => {});
      }
    })();
  }

  /** Starts moving `archive:0` from node 1 to node 2, which takes half a minute at the rate of catching up. */
  async startMove() {
    await this.admin.createTopics({ timeout: 120_000, topics: [{ topic: 'archive', replicaAssignment: [{ partition: 0, replicas: [1] }] }] });
    const messages = [{ value: Buffer.alloc(500_000) }];
    for (let sent = 0; sent < 60; sent++) await this.producer.send({ topic: 'archive', messages });
    await this.admin.alterPartitionReassignments({ topics: [{ topic: 'archive', partitionAssignment: [{ partition: 0, replicas: [2] }] }] });
  }
}

module.exports = { Cluster, PATIENCE_MS, until };
