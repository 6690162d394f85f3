// Operates the admin page in Chromium, by keyboard alone, against three nodes.
//
//   browser.js BINARY [--pictures FOLDER] [--assets FOLDER] [--timed]
//
// --pictures saves each view in light, in dark and at a phone's width. --assets takes the page's files from a folder
// instead of the binary. --timed also fails on the limits of time, which need a release build and an idle machine.

const assert = require('node:assert/strict');
const { execFile, execSync } = require('node:child_process');
const { once } = require('node:events');
const { parseArgs, promisify } = require('node:util');
const { chromium } = require('playwright-core');
const { Cluster, PATIENCE_MS, until } = require('./cluster');

const { values: options, positionals: [binary] } = parseArgs({
  allowPositionals: true, options: { pictures: { type: 'string' }, assets: { type: 'string' }, timed: { type: 'boolean' } },
});
const DESKTOP = { width: 1280, height: 800 };
const ODD_GROUP = '<b>tax&fees</b>';
const cluster = new Cluster(binary);
const seen = { requests: [], errors: [], commands: new Set() };
let page;

const press = key => page.keyboard.press(key);
const shows = (pattern, selector = 'main') => page.waitForFunction(
  ([pattern, selector]) => pattern.test(document.querySelector(selector)?.innerText.replace(/\s+/g, ' ') ?? ''),
  [pattern, selector], { polling: 50 }).catch(cause => Promise.reject(new Error(`the page does not show ${pattern}`, { cause })));

/** Presses Tab until the focus is on an element of the view with this text, and then Enter. */
async function activate(text) {
  const hasFocus = text => document.activeElement.matches('main *') && document.activeElement.textContent.startsWith(text);
  await until(`the focus on ${text}`, async () => {
    await press('Escape');
    for (let tabs = 0; tabs < 80; tabs++) {
      await press('Tab');
      if (await page.evaluate(hasFocus, text)) return true;
    }
    return false;
  });
  await press('Enter');
}

async function openTopic(name) {
  await press('2');
  await shows(new RegExp(`with all replicas.* ${name} `));
  await press('/');
  await page.keyboard.type(name);
  await activate(name);
  await shows(/replication factor/);
}

/** Checks what holds for every view, and takes its pictures. */
async function look(name) {
  assert.doesNotMatch(await page.innerText('body'), /undefined|NaN|\[object/);
  for (const command of await page.locator('.command code').allTextContents()) seen.commands.add(command);
  const picture = async (kind, colorScheme) => {
    if (!options.pictures) return;
    await page.emulateMedia({ colorScheme });
    await page.screenshot({ path: `${options.pictures}/${name}-${kind}.png` });
  };
  await picture('dark', 'dark');
  await picture('light', 'light');
  await page.setViewportSize({ width: 375, height: 800 });
  await picture('phone', 'light');
  assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${name} is wider than a phone`);
  await page.setViewportSize(DESKTOP);
}

const checks = {
  async 'topics have the figures, messages and settings of other nodes'() {
    await press('2');
    await shows(/audit in sync 1 3 120 .* orders in sync 6 3 /);
    await look('topics');
    await openTopic('audit');
    await activate('Messages');
    await shows(/119 \(null\) <img src=x> .* 118 \(null\) 0x00ff .* 117 \(null\) entry 117/);
    await press('/');
    await page.keyboard.type('0\n');
    await shows(/consume audit:0/);
    await activate('Older');
    await shows(/^\S+ \S+ 0 69 .* entry 20$/, 'tbody');
    await activate('entry 69');
    await shows(/header source: test/);
    await page.evaluate(() => (location.hash = 'topic?name=audit&tab=Messages&time=2020-01-01T01:40'));
    await shows(/ entry 100$/, 'tbody');
    await activate('Settings');
    await shows(/retention.ms -1 topic/);
    await look('settings');
  },

  async 'the live tail follows a topic, and the focus survives it'() {
    await openTopic('orders');
    await look('topic');
    await activate('Messages');
    await activate('Live tail');
    const newest = new Set();
    await until('new messages', async () => newest.add(await page.innerText('tbody tr')).size > 3);
    assert.equal(await page.innerText(':focus'), 'Live tail');
    await look('messages');
  },

  async 'groups have their lag and members'() {
    await press('3');
    await shows(/<b>tax&fees<\/b> empty audit 0 Node \d 100 billing stable orders 1/);
    await look('groups');
    await activate(ODD_GROUP);
    await shows(/audit:0 – 20 120 100 .* reset-offsets '<b>/);
    await press('3');
    await activate('billing');
    await shows(/orders:5 shop at 127.0.0.1/);
    await look('group');
  },

  async 'a name in a command is neither a flag nor a second line'() {
    for (const groupId of ['--execute', "a\n\x1b[2J'b"]) {
      await cluster.admin.setOffsets({ groupId, topic: 'audit', partitions: [{ partition: 0, offset: '7' }] });
      await page.evaluate(name => { location.hash = `group?${new URLSearchParams({ name })}`; }, groupId);
      await shows(groupId === '--execute' ? /reset-offsets .*--execute/ : /reset-offsets .*2J/, '.command code');
      const command = await page.textContent('.command code');
      assert.doesNotMatch(command, /\p{Cc}/u);
      const script = `highwater() { "$0" "$1" "$2" --timeout 300 "\${@:3}"; }; ${command}`;
      const { stdout } = await promisify(execFile)('bash', ['-c', script, binary]);
      assert.match(stdout, /audit +0 +7 +120/);
      await cluster.admin.deleteGroups([groupId]);
    }
  },

  async 'nodes, cores, times and streams show the traffic'() {
    for (const [key, name, pattern] of [
      ['4', 'nodes', /Node 1 up .* Node 2 up .* Node 3 up .* What one failure would stop .*the host of nodes 1, 2, 3 everything/],
      ['6', 'cores', /Node 3 Core 0 \d+% busy .*orders \d.* turns: p99\.9 (up to|over) .* Core 1/],
      ['7', 'time', /is the slowest step .* Flush on the leader .*(Replication to node \d .*){2}High watermark [1-9]/],
      ['8', 'streams', /Node 3 core \d Node 2 core \d in sync \d+ [1-9]\S* \w+\/s \d+% [1-9]/],
      ['1', 'overview', /3 of 3 nodes up.* Records per second [1-9]/],
    ]) {
      await press(key);
      await shows(pattern);
      await look(name);
    }
  },

  async 'moves between cores are listed, and 12 nodes of 64 cores fit a screen or two'() {
    for (const core of ['0', '1']) await cluster.run('partition', 'move', 'orders:0', '--node', '1', '--core', core, '--admin', cluster.nodes[0].admin);
    await press('6');
    await shows(/Latest moves between cores .* orders:0 Node 1 core 0 core 1/);
    const widen = async route => {
      const data = await (await route.fetch()).json();
      const cores = Array.from({ length: 8 }, (_, at) => ({ ...data.nodes[0].cores[at % 2], shard: 16 + at }));
      const node = (_, at) => ({ id: at + 1, cores: at === 4 ? cores : [], busy_percent: Array.from({ length: 64 }, (_, core) => (core * 7 + at * 13) % 95) });
      await route.fulfill({ json: { ...data, nodes: Array.from({ length: 12 }, node) } });
    };
    await page.route(/api\/cores/, widen);
    await shows(/Node 12 Node 5 Core 16 .* Core 23/);
    await look('wide');
    const [elements, height] = await page.evaluate(() => [document.querySelectorAll('*').length, document.body.scrollHeight]);
    await page.unrouteAll({ behavior: 'wait' });
    assert(elements < 3000 && height < 2 * DESKTOP.height, `${elements} elements, ${height} pixels`);
    return `${elements} elements, ${height} pixels`;
  },

  async 'a mirror shows its worst topics first'() {
    await press('1');
    await shows(/nodes up/);
    assert.doesNotMatch(await page.innerText('main'), /Mirror/);
    const topic = (name, state, more) => ({ name, state, lag: null, lag_seconds: null, reason: null, ...more });
    const topics = [
      topic('moved', 'promoted'),
      ...Array.from({ length: 5000 }, (_, at) => topic(`level-${at}`, 'copying', { lag: 0, lag_seconds: 0 })),
      topic('slow', 'copying', { lag: 12_345, lag_seconds: 600 }),
      topic('waiting', 'copying', { reason: 'no leader' }),
      topic('left', 'stranded', { reason: 'the source has more' }),
      topic('broken', 'failed', { reason: '<img src=x>' }),
    ];
    const mirrors = [{ name: 'old', topics }, { name: 'new', topics: [] }];
    await page.route(/api\/overview/, async route => route.fulfill({ json: { ...(await (await route.fetch()).json()), mirrors } }));
    await shows(/Mirror old: 20 of 5,005 topics .* Mirror new: 0 of 0 topics No topic matches yet/);
    await shows(/^broken failed – – <img src=x> left stranded .* waiting copying – – no leader slow copying 12,345 10 min level-0 /, 'tbody');
    assert.equal(await page.locator('tbody tr').count(), 20);
    await look('mirrors');
    await page.unrouteAll({ behavior: 'wait' });
  },

  async 'a command can be copied, and a move shows its progress'() {
    await press('5');
    await shows(/Balancing only advises.* No partition is moving/);
    await look('no-moves');
    await Promise.all([shows(/Copied/), activate('highwater cluster rebalance')]);
    assert.match(await page.evaluate(() => navigator.clipboard.readText()), /^highwater cluster rebalance --admin/);
    await cluster.startMove();
    await shows(/archive:0 1 2 .* [1-9]\d?%/);
    await look('moves');
  },

  async '10,000 partitions stay fluid'() {
    await cluster.createTopic('wide', 10_000, 1);
    await openTopic('wide');
    await shows(/1 to 100 of 10,000/);
    await activate('Next');
    const session = await page.context().newCDPSession(page);
    await session.send('Performance.enable', { timeDomain: 'threadTicks' });
    const busyMs = async () => 1000 * (await session.send('Performance.getMetrics')).metrics.find(m => m.name === 'TaskDuration').value;
    const before = await busyMs();
    for (let first = 200; first < 700; first += 100) {
      await press('Enter');
      await shows(new RegExp(`^${first}$`), 'tbody td');
    }
    const ms = ((await busyMs()) - before) / 5;
    const elements = await page.locator('*').count();
    const { length } = await page.evaluate(async () => (await fetch('api/topic?name=wide')).text());
    assert(elements < 3000 && length < 100_000, 'the work of a refresh must not grow with the partitions');
    assert(!options.timed || ms < 100, `${ms} ms`);
    await press('6');
    await shows(/leads 1,\d{3} of/);
    assert(await page.locator('*').count() < 3000);
    return `${elements} elements, ${length} bytes and ${ms.toFixed(0)} ms of the browser's processor time for a page`;
  },

  async 'a killed node is named, with what to do'() {
    await press('1');
    await shows(/3 of 3 nodes up/);
    const [began, victim] = [Date.now(), cluster.nodes[2].process];
    victim.kill('SIGKILL');
    const named = shows(/Node 3 (does not answer|is down) .* systemctl start highwater/).then(() => Date.now() - began);
    await once(victim, 'exit');
    // However slow the machine is, the second poll knows. The first one may have been sent before.
    await page.waitForRequest(/api\/overview/);
    // The page aborts a poll that takes too long, and such a poll has no response.
    let response;
    await until('an answered poll', async () => (response = await (await page.waitForRequest(/api\/overview/)).response()));
    const { problems } = await response.json();
    assert(problems.some(problem => /^Node 3 (does not answer|is down)/.test(problem.title)));
    const ms = await named;
    assert(!options.timed || ms < 2000, `${ms} ms`);
    await shows(/Node 3 is down .* cluster replace 3 .* 3,33\d partitions are offline .* are under-replicated/);
    await look('down');
    await openTopic('audit');
    await shows(/ node 3 down /, 'tbody');
    return `after ${ms} ms`;
  },

  async 'the page says when its own node is gone'() {
    cluster.isProducing = false;
    for (const node of cluster.nodes) node.process.kill('SIGKILL');
    await shows(/Node 1, which serves this page, does not answer/);
    await look('lost');
  },

  async 'the program takes every suggested command'() {
    const commands = [...seen.commands].filter(command => /^highwater .* (-b|--admin) /.test(command));
    assert(commands.length > 12);
    // All nodes are gone, so a valid command ends with the status for an unreachable node.
    await Promise.all(commands.map(command =>
      assert.rejects(cluster.run(...command.split(' ').slice(1), '--timeout', 1), { code: 4 }, command)));
    return `${commands.length} commands`;
  },

  async 'no request went to another host, and no script failed'() {
    assert.deepEqual([...new Set(seen.requests.map(url => new URL(url).host))], [cluster.nodes[0].admin]);
    assert.deepEqual(seen.errors, []);
    return `${seen.requests.length} requests`;
  },
};

async function main() {
  await cluster.start();
  const entries = Array.from({ length: 118 }, (_, at) => `entry ${at}`);
  await cluster.fillAudit([...entries, Buffer.from([0, 255]), '<img src=x>'], ODD_GROUP, '20');
  await cluster.startTraffic();
  const executablePath = process.env.CHROMIUM ?? execSync('command -v chromium').toString().trim();
  const browser = await chromium.launch({ executablePath, args: ['--disable-gpu', '--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1'] });
  page = await browser.newPage({ viewport: DESKTOP, permissions: ['clipboard-read', 'clipboard-write'] });
  page.setDefaultTimeout(PATIENCE_MS);
  page.on('request', request => seen.requests.push(request.url()));
  page.on('pageerror', error => seen.errors.push(error.stack));
  page.on('console', message => /Content.Security.Policy/.test(message.text()) && seen.errors.push(message.text()));
  if (options.assets) {
    await page.route(/\/(page\.\w+)?$/, async route => {
      const file = new URL(route.request().url()).pathname.slice(1) || 'page.html';
      await route.fulfill({ response: await route.fetch(), path: `${options.assets}/${file}` });
    });
  }
  await page.goto(`http://${cluster.nodes[0].admin}/`);
  for (const [name, check] of Object.entries(checks)) {
    try {
      console.log([`ok     ${name}`, await check()].filter(Boolean).join(': '));
    } catch (error) {
      console.log(`FAILED ${name}: ${error.message}\n${(await page.innerText('main')).replace(/\s+/g, ' ').slice(0, 1500)}`);
      process.exitCode = 1;
      await press('Escape');
    }
  }
  await browser.close();
  process.exit();
}

main();
