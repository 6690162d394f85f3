// The admin page. A view is a function from the JSON under api/ to a tree of plain objects, which `patch` applies to the
// document. Data only ever becomes text nodes and attribute values, never markup. The address holds the viewer's choices.

const OVERVIEW_EVERY_MS = 500;
const VIEW_EVERY_MS = 1000;
const REQUEST_MS_MAX = 8000;
const HISTORY_MS = 60_000;
// The node pages its lists of partitions by the same number.
const ROWS_MAX = 100;

const state = { cluster: null, history: [], lost: null, data: null, error: null, isPaused: false, copied: null };
let route = {};

// Elements

/** Describes an element, as in `h('a.state', { href }, 'text')`. A child that is null or false keeps its place. */
function h(selector, ...children) {
  const [tag, ...classes] = selector.split('.');
  const hasProps = children[0]?.constructor === Object && !children[0].tag;
  const props = hasProps ? children.shift() : {};
  return { tag: tag || 'div', props: { class: classes.join(' ') || null, ...props }, children };
}

/** Changes only what differs, so that focus, selection and scroll positions survive each refresh. */
function patch(parent, children) {
  let node = parent.firstChild;
  for (const child of children.flat(Infinity)) {
    if (!node || node.localName !== child?.tag) {
      const space = child?.tag === 'svg' ? 'http://www.w3.org/2000/svg' : parent.namespaceURI;
      const fresh = child?.tag ? document.createElementNS(space, child.tag) : new Text();
      if (node) node.replaceWith(fresh);
      else parent.append(fresh);
      node = fresh;
    }
    if (child?.tag) {
      setProps(node, child.props);
      patch(node, child.children);
    } else {
      const text = child === false ? '' : String(child ?? '');
      if (node.data !== text) node.data = text;
    }
    node = node.nextSibling;
  }
  while (node?.nextSibling) node.nextSibling.remove();
  node?.remove();
}

function setProps(node, props) {
  for (const name in { ...node.props, ...props }) {
    const value = props[name];
    if (value === node.props?.[name]) continue;
    if (name.startsWith('on') || name === 'style' || name === 'value') node[name] = value ?? '';
    else if (value == null) node.removeAttribute(name);
    else node.setAttribute(name, value);
  }
  node.props = props;
}

// Numbers and words

const sum = (items, of) => items.reduce((total, item) => total + of(item), 0);
const max = (items, of) => items.reduce((most, item) => Math.max(most, of(item) ?? 0), 0);
const maxBy = (items, of) => items.reduce((best, item) => (of(item) > of(best) ? item : best));
const orDash = format => value => (value == null ? '–' : format(value));
const scaled = (step, units) => orDash(value => {
  let unit = 0;
  for (; value >= 999.5 && unit < units.length - 1; unit++) value /= step;
  return value.toFixed(unit && value < 99.95 ? 1 : 0) + units[unit];
});
const count = orDash(new Intl.NumberFormat('en', { maximumFractionDigits: 0 }).format);
const bytes = scaled(1024, [' B', ' KiB', ' MiB', ' GiB', ' TiB', ' PiB']);
const rate = orDash(value => `${bytes(value)}/s`);
const micros = scaled(1000, [' µs', ' ms', ' s']);
const seconds = orDash(s => (s < 90 ? `${Math.ceil(s)} s` : s < 5400 ? `${count(s / 60)} min` : `${count(s / 3600)} h`));
const percent = orDash(share => `${Math.round(share * 100)}%`);
const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`;
const utc = ms => new Date(ms).toJSON()?.slice(0, -1).replace('T', ' ') ?? ms;
const collate = new Intl.Collator('en', { numeric: true }).compare;

// Parts of views

const query = values => new URLSearchParams(Object.entries(values).filter(([, value]) => value != null && value !== ''));
const href = ({ view, ...rest }) => `#${view}?${query(rest)}`.replace(/\?$/, '');
const link = (text, to, isCurrent) => h('a', { href: href(to), 'aria-current': isCurrent ? 'true' : null }, text);
const topicLink = name => link(name, { view: 'topic', name });
const partitionName = row => `${row.topic}:${row.partition}`;
const partitionLink = row => link(partitionName(row), { view: 'topic', name: row.topic });
const coreName = (node, shard) => h('span.place', `Node ${node}`, h('span.soft', ` core ${shard}`));
const badge = (tone, text) => h(`span.state.${tone}`, text);
const empty = text => h('.card.empty', text);
const heading = (title, text, ...controls) => h('.spread', h('.heading', h('h1', title), h('p', text)), h('.row', controls));
const figures = (...all) => h('.card.figures', all.map(([name, value, more]) => h('', h('small', name), h('b', value), more)));
const toggle = (text, isOn, onclick) => h('button.button', { 'aria-pressed': isOn, onclick }, text);
const button = (text, isEnabled, change) =>
  h('button.button', { 'aria-disabled': !isEnabled, onclick: () => isEnabled && choose(change) }, text);
const meter = (share, text, isHigh) =>
  h(isHigh ? '.meter.warning' : '.meter', h('i', { style: `--share: ${percent(share || 0)}` }), h('span.number', text));
const busyMeter = busy => meter(busy, percent(busy), busy >= 0.9);

const filterBox = label => h('input', {
  type: 'search', placeholder: label, 'aria-label': label, value: route.filter,
  oninput: event => choose({ filter: event.target.value, skip: null }),
});
const filtered = rows => rows.filter(row => row.name.toLowerCase().includes(route.filter?.toLowerCase() ?? ''));

async function copy(code) {
  const text = code.textContent;
  getSelection().selectAllChildren(code);
  // The clipboard API exists only on localhost and over HTTPS.
  const isCopied = await navigator.clipboard?.writeText(text).then(() => true, () => false);
  if (!isCopied && !document.execCommand('copy')) return;
  getSelection().removeAllRanges();
  update({ copied: text });
  setTimeout(() => update({ copied: null }), 1500);
}

const commands = remedies => h('.commands', remedies.filter(Boolean).map(({ when, command }) => h('.command',
  h('small', when),
  h('button', { onclick: event => copy(event.currentTarget.firstChild) },
    h('code', command.split(/(?<= )/).map(word => h('span', word))),
    h('small', state.copied === command ? 'Copied' : 'Copy')))));

/** Quotes a text as one word for a shell, on one line and without characters that a terminal would act on. */
function shellWord(text) {
  if (/^[\w.:-]+$/.test(text)) return text;
  if (!/[\p{Cc}\u2028-\u202e\u2066-\u2069]/u.test(text)) return `'${text.replaceAll("'", "'\\''")}'`;
  const bytes = String.fromCharCode(...new TextEncoder().encode(text));
  return `$'${bytes.replace(/[^ -~]|['\\]/g, byte => `\\${byte.charCodeAt().toString(8).padStart(3, 0)}`)}'`;
}

/** Describes a command. A name that would be taken for a flag goes last, behind `--`. */
const by = port => (when, verb, name, ...flags) => {
  // A shell ends a word at a NUL, so the command would act on another name.
  if (name?.includes('\0')) return null;
  const word = name === undefined ? [] : [shellWord(name)];
  const [early, late] = name?.startsWith('-') ? [[], ['--', ...word]] : [word, []];
  return { when, command: [['highwater', verb, ...early, ...flags].join(' ') + state.cluster.flags[port], ...late].join(' ') };
};
const byKafka = by('bootstrap');
const byAdmin = by('admin');

/** Describes a column. `kind` has its CSS classes, and `key` returns what it is sorted by. */
const column = (title, cell, kind = '', key = null) => ({ title, cell, kind, key });
const numeric = (title, key, format = count, kind = '') => column(title, row => format(key(row)), `.number${kind}`, key);
const minor = (title, key, format) => numeric(title, key, format, '.minor');
const named = (title, view) => column(title, ({ name }) => link(name, { view, name }), '.long', row => row.name);

function metered(title, rows, key, format) {
  const most = max(rows, key);
  return column(title, row => meter(key(row) / most, format(key(row))), '.number', key);
}

/** Shows one page of rows. With `total`, the node has chosen them; without it, they are sorted and paged here. */
function table(rows, columns, { none, total, isShort } = {}) {
  const isWhole = total == null && !isShort;
  const skip = isShort ? 0 : Number(route.skip) || 0;
  const sorted = isWhole && columns.find(({ title, key }) => key && title === route.sort);
  total ??= rows.length;
  if (!total) return empty(none);
  if (sorted) {
    const compare = (a, b) => (typeof a === 'string' ? collate(a, b) : a - b);
    rows = rows.toSorted((a, b) => compare(sorted.key(a), sorted.key(b)) * (route.down ? -1 : 1));
  }
  if (isWhole) rows = rows.slice(skip, skip + ROWS_MAX);
  const head = ({ title, kind, key }) => {
    const isSorted = title === sorted?.title;
    const down = (isSorted ? !route.down : kind.includes('number')) || null;
    return h(`th${kind}`, { 'aria-sort': isSorted ? (route.down ? 'descending' : 'ascending') : null },
      isWhole && key ? h('button', { onclick: () => choose({ sort: title, down, skip: null }) }, title) : title);
  };
  return h('.stack',
    (total > ROWS_MAX || skip > 0) && h('.row',
      button('Previous', skip > 0, { skip: Math.max(0, skip - ROWS_MAX) }),
      button('Next', skip + ROWS_MAX < total, { skip: skip + ROWS_MAX }),
      h('small', `${count(Math.min(skip + 1, total))} to ${count(Math.min(skip + ROWS_MAX, total))} of ${count(total)}`)),
    h('.card.table', h('table',
      h('thead', h('tr', columns.map(head))),
      h('tbody', rows.map(row => h('tr', columns.map(({ cell, kind }) => h(`td${kind}`, cell(row)))))))));
}

const HEALTH = [
  ['offline', 'critical', 'offline'], ['under_min_isr', 'critical', 'below min ISR'],
  ['under_replicated', 'warning', 'under-replicated'], ['moving', 'notice', 'moving'],
];

function health(counts, isCounted) {
  const found = HEALTH.filter(([key]) => counts[key]);
  if (!found.length) return badge('good', 'in sync');
  return found.map(([key, tone, words]) => badge(tone, isCounted ? `${count(counts[key])} ${words}` : words));
}

// Overview and nodes

const NODE_TONES = { up: 'good', down: 'critical', unreachable: 'critical' };
const nodeState = node => badge(NODE_TONES[node.state] ?? 'notice', node.state);
const coresOf = node => node.figures?.cores ?? [];
const nodeSum = key => node => node.figures && sum(coresOf(node), core => core[key]);
const role = node => (node.id === state.cluster.metadata_leader ? 'controller' : node.voter ? 'voter' : 'learner');

function diskMeter({ figures }) {
  if (!figures?.disk_bytes) return '–';
  const used = 1 - figures.disk_free_bytes / figures.disk_bytes;
  return meter(used, percent(used), used >= 0.9);
}

function historyWith(cluster) {
  const cores = cluster.nodes.flatMap(coresOf);
  const times = cores.flatMap(core => core.ack_us ?? []).sort((a, b) => a - b);
  const point = { at: Date.now(), ack_us: times[times.length >> 1] ?? null };
  for (const key of ['records_in', 'bytes_in', 'bytes_out']) point[key] = sum(cores, core => core[key]);
  return [...state.history.filter(old => point.at - old.at < HISTORY_MS), point];
}

function trend(name, key, format) {
  const [first, last] = [state.history[0], state.history.at(-1)];
  const top = max(state.history, point => point[key]) || 1;
  const x = point => 100 - (100 * (last.at - point.at)) / Math.max(last.at - first.at, 5000);
  const points = state.history.map(point => `${x(point)},${100 - (90 * point[key]) / top}`).join(' ');
  return [name, format(last[key]), h('svg.spark', { viewBox: '0 0 100 100', preserveAspectRatio: 'none', 'aria-hidden': true },
    h('polygon', { points: `${x(first)},100 ${points} 100,100` }), h('polyline', { points }))];
}

const COPY_TONES = { failed: 'critical', stranded: 'critical', promoting: 'notice', copying: 'good', skipped: 'idle', promoted: 'idle' };

function mirror({ name, topics }) {
  const rank = row => Object.keys(COPY_TONES).indexOf(row.state);
  const rows = topics.toSorted((a, b) => rank(a) - rank(b) || !a.reason - !b.reason || b.lag_seconds - a.lag_seconds).slice(0, 20);
  return [h('h2', `Mirror ${name}: ${rows.length} of ${plural(topics.length, 'topic')}`), table(rows, [
    named('Topic', 'topic'),
    column('State', row => badge(COPY_TONES[row.state], row.state)),
    numeric('Lag', row => row.lag),
    numeric('Behind', row => row.lag_seconds, seconds),
    column('Reason', row => row.reason, '.prose'),
  ], { isShort: true, none: 'No topic matches yet.' })];
}

function overview() {
  const { nodes, problems, topics, partitions, mirrors } = state.cluster;
  const urgent = problems.filter(problem => problem.severity !== 'notice').length;
  const up = nodes.filter(node => ['up', 'drained'].includes(node.state)).length;
  const fact = (name, value) => [h('dt', name), h('dd', value)];
  return [
    heading(urgent ? `${plural(urgent, 'thing')} ${urgent === 1 ? 'needs' : 'need'} attention` : 'Nothing needs attention',
      `${up} of ${plural(nodes.length, 'node')} up, ${plural(topics, 'topic')}, ${plural(partitions, 'partition')}.`),
    problems.length > 0 && h('.stack', problems.map(({ severity, title, detail, remedies }) =>
      h(`section.card.problem.${severity}`, h('', h('h2', badge(severity, title)), h('p', detail)), commands(remedies)))),
    figures(
      trend('Records per second', 'records_in', count), trend('Produced', 'bytes_in', rate),
      trend('Consumed', 'bytes_out', rate), trend('Median record time', 'ack_us', micros)),
    h('.cards', nodes.map(node => h('section.card.stack',
      h('', h('.spread', h('h2', `Node ${node.id}`), nodeState(node)),
        h('small', [node.address, node.rack, role(node)].filter(Boolean).join(' · '))),
      h('dl',
        fact('Leads', `${count(node.leaders)} of its ${plural(node.replicas, 'partition')}`),
        fact('Clients', count(nodeSum('connections')(node))),
        fact('Produced', rate(nodeSum('bytes_in')(node))),
        fact('Consumed', rate(nodeSum('bytes_out')(node))),
        fact('Stored', bytes(nodeSum('size_bytes')(node))),
        fact('Busiest core', node.figures ? busyMeter(max(coresOf(node), core => core.busy)) : '–'),
        fact('Disk', diskMeter(node)))))),
    mirrors.map(mirror),
  ];
}

function nodes() {
  const all = state.cluster.nodes;
  const id = all.find(node => String(node.id) === route.node)?.id ?? state.cluster.node;
  return [
    heading('Nodes', all.length > 1 ? 'Choose a node to get its commands.' : 'This cluster has one node.'),
    table(all, [
      column('Node', node => link(`Node ${node.id}`, { ...route, node: node.id }, node.id === id), '', node => node.id),
      column('State', nodeState),
      column('Address', node => [node.address, h('span.soft', ` ${node.rack ?? ''}`)], '.minor'),
      column('Role', role, '.minor'),
      column('Version', node => node.figures?.version ?? '–', '.minor'),
      numeric('Leads', node => node.leaders),
      minor('Replicas', node => node.replicas),
      minor('Clients', nodeSum('connections')),
      minor('Produced', nodeSum('bytes_in'), rate),
      minor('Stored', nodeSum('size_bytes'), bytes),
      numeric('Disk free', node => node.figures?.disk_free_bytes, bytes),
    ], { none: 'This node is in no cluster yet.' }),
    all.length > 1 && commands(all.find(node => node.id === id)?.state === 'down' ? [
      byAdmin(`If the disk of node ${id} is lost, let it return with an empty one`, `cluster replace ${id}`),
      byAdmin('If it is gone for good', `cluster remove ${id}`),
    ] : [
      byAdmin(`Before maintenance, let others lead in place of node ${id}`, `cluster drain ${id}`),
      byAdmin('Afterwards, let it lead again', `cluster undrain ${id}`),
      byAdmin('Move its replicas away and remove it', `cluster remove ${id}`),
    ]),
    h('h2', 'What one failure would stop'),
    table(state.cluster.outages, [column('Without', row => row.without), column('Stops', row => row.stops, '.prose')],
      { isShort: true, none: 'No single node or rack would stop anything.' }),
  ];
}

// Topics and messages

function topics(data) {
  const isInternal = topic => topic.name.startsWith('__');
  const rows = filtered(data.topics).sort((a, b) => isInternal(a) - isInternal(b));
  const stored = bytes(sum(data.topics, topic => topic.disk_bytes));
  return [
    heading('Topics', `${plural(data.topics.length, 'topic')}, ${stored} with all replicas.`, filterBox('Filter topics')),
    table(rows, [
      named('Topic', 'topic'),
      column('State', topic => health(topic.health, true), '', topic => -sum(Object.values(topic.health), Number)),
      minor('Partitions', topic => topic.partitions),
      minor('Replicas', topic => topic.replication_factor),
      minor('Records', topic => topic.records),
      minor('Size', topic => topic.size_bytes, bytes),
      minor('Records/s', topic => topic.records_in),
      metered('Produced', rows, topic => topic.bytes_in, rate),
    ], { none: route.filter ? 'No topic matches the filter.' : 'There are no topics yet.' }),
    commands([byKafka('Create a topic', 'topic create NAME --partitions 6')]),
  ];
}

function topic(data) {
  const { name, partitions, replication_factor, records, size_bytes, records_in, bytes_in } = data.topic;
  const tabs = { Partitions: topicPartitions, Messages: topicMessages, Settings: topicSettings };
  const open = Object.hasOwn(tabs, route.tab) ? route.tab : 'Partitions';
  return [
    heading(name, `${plural(partitions, 'partition')}, replication factor ${replication_factor}.`, health(data.topic.health, true)),
    figures(['Records', count(records)], ['Size', bytes(size_bytes)],
      ['Records per second', count(records_in)], ['Produced', rate(bytes_in)]),
    h('nav', { 'aria-label': 'Topic' }, Object.keys(tabs).map(tab => link(tab, { view: 'topic', name, tab }, tab === open))),
    tabs[open](data, name),
  ];
}

/** A follower that is down has no known lag, which must not pass for none. */
function followerLag({ replicas, high_watermark }) {
  if (high_watermark == null) return '–';
  const down = replicas.filter(replica => replica.lag == null).map(replica => replica.node);
  return down.length > 0 ? `node ${down.join(', ')} down` : count(Math.max(...replicas.map(replica => replica.lag)));
}

function topicPartitions({ topic, partitions, total }, name) {
  const chip = row => ({ node, in_sync }) => {
    const [kind, title] = node === row.leader ? ['.leader', 'leader'] : in_sync ? ['', 'in sync'] : ['.warning', 'out of sync'];
    return h(`span.chip${kind}`, { title }, node);
  };
  return [
    h('.spread',
      toggle('Only out of sync', !!route.unhealthy, () => choose({ unhealthy: !route.unhealthy || null, skip: null })),
      h('small', h('span.chip.leader', 'leader'), h('span.chip', 'in sync'), h('span.chip.warning', 'out of sync'))),
    table(partitions, [
      column('Partition', ({ partition }) => link(partition, { view: 'topic', name, tab: 'Messages', partition })),
      column('Replicas', row => row.replicas.map(chip(row))),
      column('State', row => health(row.health), '.minor'),
      minor('Core', row => row.shard),
      minor('Epoch', row => row.leader_epoch),
      minor('Log start', row => row.log_start),
      minor('High watermark', row => row.high_watermark),
      column('Follower lag', followerLag, '.number.minor', row => Math.max(...row.replicas.map(({ lag }) => lag ?? Infinity))),
      minor('Size', row => row.size_bytes, bytes),
      metered('Produced', partitions, row => row.bytes_in, rate),
    ], { total, none: 'All replicas are in sync.' }),
    commands([byKafka('Add a partition; keys then map differently', 'topic add-partitions', name, `--total ${topic.partitions + 1}`)]),
  ];
}

function topicSettings({ settings }, name) {
  const isOwn = setting => setting.source === 'topic';
  return [
    table(settings.toSorted((a, b) => isOwn(b) - isOwn(a)), [
      column('Setting', setting => h(isOwn(setting) ? 'b' : 'span', setting.name), '.long'),
      column('Value', setting => setting.value, '.long'),
      column('Set by', setting => h(setting.source === 'default' ? 'span.soft' : 'span', setting.source)),
      column('Meaning', setting => setting.doc, '.prose.minor'),
    ]),
    commands([
      byKafka('Change a setting', 'topic alter', name, '--set KEY=VALUE'),
      byKafka('Return to the default', 'topic alter', name, '--unset KEY'),
    ]),
  ];
}

const preview = part => (part ? `${part.is_hex ? '0x' : ''}${part.text}${part.is_cut ? '…' : ''}` : '(null)');

function messageValue({ key, value, headers }) {
  const lines = [
    `key: ${preview(key)}`, ...headers.map(([name, content]) => `header ${preview(name)}: ${preview(content)}`),
    `value, ${bytes(value?.bytes ?? 0)}:`, preview(value),
  ];
  // Opening a message ends the live tail, which would replace it.
  const onclick = () => route.live && choose({ live: null }, { reload: false });
  return h('details', h('summary', { onclick }, preview(value).slice(0, 200)), h('pre', lines.join('\n')));
}

function topicMessages({ topic, messages }, name) {
  if (!messages) return empty('Reading…');
  const { excerpts = [], missing = [], error } = messages;
  const one = route.partition && excerpts[0];
  const rows = excerpts.flatMap(({ partition, messages }) => messages.map(message => ({ partition, ...message })));
  rows.sort((a, b) => (one ? 0 : b.timestamp_ms - a.timestamp_ms) || b.offset - a.offset);
  const at = position => ({ from: null, before: null, time: null, live: null, skip: null, ...position });
  const field = (label, key, props) => h('label.row', h('small', label),
    h('input', { ...props, value: route[key], onchange: event => choose(at({ [key]: event.target.value })) }));
  const errors = [
    ...missing.map(node => `Node ${node} did not answer.`),
    ...excerpts.filter(excerpt => excerpt.error).map(excerpt => `Partition ${excerpt.partition}: ${excerpt.error}.`),
  ];
  const source = one ? `${name}:${one.partition}` : name;
  return [
    h('.spread',
      h('.row',
        field('Partition', 'partition', { type: 'number', min: 0, max: topic.partitions - 1, placeholder: 'busiest' }),
        field('From offset', 'from', { type: 'number', min: 0 }),
        field('From time, UTC', 'time', { type: 'datetime-local' })),
      h('.row',
        button('Older', one?.from > 0, at({ before: one?.from })),
        button('Newer', !!one, at({ from: one?.next })),
        toggle('Live tail', !!route.live, () => choose(at({ live: !route.live || null }))))),
    errors.length > 0 && badge('warning', errors.join(' ')),
    table(rows.slice(0, ROWS_MAX), [
      column('Time, UTC', message => utc(message.timestamp_ms), '.soft.minor'),
      numeric('Partition', message => message.partition),
      numeric('Offset', message => message.offset, String),
      column('Key', message => h('.key', preview(message.key)), '.minor'),
      column('Value', messageValue, '.wide'),
    ], { none: error ?? 'There are no messages here.' }),
    h('small', `This is an excerpt of ${count(excerpts.length)} of ${plural(topic.partitions, 'partition')}. `,
      'It includes records of open and aborted transactions.'),
    commands([byKafka('Read all committed records', 'topic consume', source, '--from earliest --follow')]),
  ];
}

/** Messages are read again only in the live tail, after a failure, or when the viewer has chosen others. */
async function loadTopic(isNew) {
  const { name, skip, unhealthy, tab, live, partition, from, before, time } = route;
  const read = () => api('messages', { name, partition, from, before, time: time && Date.parse(`${time}Z`) })
    .catch(error => ({ error: error.message }));
  const old = state.data?.messages;
  const kept = !isNew && !live && old?.excerpts?.length > 0 && !old.excerpts.some(excerpt => excerpt.error) && old;
  const [data, messages] = await Promise.all([api('topic', { name, skip, unhealthy }), tab === 'Messages' && (kept || read())]);
  return { ...data, messages };
}

// Groups and moves

const groupState = group => badge({ Stable: 'good', Empty: 'idle' }[group.state] ?? 'notice',
  group.state.replace(/\B[A-Z]/g, ' $&').toLowerCase());

function groups(data) {
  const rows = filtered(data.groups).sort((a, b) => collate(a.name, b.name));
  const someTopics = ({ topics }) =>
    [topics.slice(0, 3).map((name, at) => [at > 0 && ', ', topicLink(name)]), topics.length > 3 && ` and ${topics.length - 3} more`];
  return [
    heading('Consumer groups', 'Lag is the number of records after the committed offsets.', filterBox('Filter groups')),
    table(rows, [
      named('Group', 'group'),
      column('State', groupState, '', group => group.state),
      column('Topics', someTopics, '.minor'),
      minor('Members', group => group.members),
      minor('Coordinator', group => group.coordinator, id => `Node ${id}`),
      metered('Lag', rows, group => group.lag, count),
    ], { none: route.filter ? 'No group matches the filter.' : 'There are no consumer groups yet.' }),
  ];
}

function group({ group, partitions, total }) {
  return [
    heading(group.name, 'Partitions with the largest lag come first.', groupState(group)),
    figures(['Lag', count(group.lag)], ['Members', count(group.members)],
      ['Partitions', count(total)], ['Coordinator', `Node ${group.coordinator}`]),
    table(partitions, [
      column('Partition', row => link(partitionName(row),
        { view: 'topic', name: row.topic, tab: 'Messages', partition: row.partition, from: row.committed }), '.long'),
      column('Member', row => row.member ?? '–', '.minor'),
      numeric('Committed', row => row.committed),
      minor('High watermark', row => row.high_watermark),
      metered('Lag', partitions, row => row.lag, count),
    ], { total, none: 'The group has neither assignments nor committed offsets.' }),
    commands([byKafka('Preview skipping the backlog; --execute does it once the consumers have stopped',
      'group reset-offsets', group.name, '--to latest')]),
  ];
}

const age = orDash(ms => `${seconds(ms / 1000)} old`);
const nanos = scaled(1000, [' ns', ' µs', ' ms', ' s']);
const serviceProblems = all => all.flatMap(service => service.problems).slice(0, 5)
  .map(words => h('section.card.problem.warning', h('', h('p', words))));

const queueColumns = of => [
  numeric('Waiting', row => of(row).waiting),
  numeric('In flight', row => of(row).in_flight),
  minor('Delayed', row => of(row).delayed),
  numeric('Retried', row => of(row).retried),
  numeric('Oldest', row => of(row).oldest_age_ms, age),
];

function queueState({ stalled, problems }) {
  if (stalled) return badge('critical', 'stalled');
  return problems.length ? badge('warning', plural(problems.length, 'problem')) : badge('good', 'served');
}

function queues(data) {
  return [
    heading('Queues', 'Share groups, whose workers take single records. Retried records were delivered before, and are not finished.'),
    serviceProblems(data.queues.filter(({ whole }) => whole.stalled).map(({ name, whole }) => ({ problems: [`${name}, ${whole.problems[0]}`] }))),
    table(data.queues, [
      named('Group', 'queue'),
      column('State', ({ whole }) => queueState(whole)),
      ...queueColumns(queue => queue.whole),
    ], { none: 'There are no queues. A share consumer makes one when it subscribes.' }),
  ];
}

function queue(data) {
  const found = data.queues.find(({ name }) => name === route.name);
  if (!found) return empty('There is no such queue.');
  return [
    heading(found.name, 'All records before Start are finished. Most tried names the record that keeps coming back.'),
    serviceProblems([found.whole]),
    table(found.partitions, [
      column('Partition', partitionName, '.long', row => row.partition),
      minor('Start', row => row.start_offset),
      ...queueColumns(row => row),
      column('Most tried', ({ most_tried: most }) => (most ? `offset ${most.offset}, ${plural(most.deliveries, 'time')}` : '–')),
    ], { none: 'The group consumes no topic yet.' }),
    commands([byKafka('Put its dead letters back', 'group redrive', found.name)]),
  ];
}

function services(data) {
  return [
    heading('Services', 'State machines of the program that embeds the engine. Each figure is that of the worst replica.'),
    serviceProblems(data.services),
    table(data.services, [
      named('Service', 'service'),
      column('State', ({ problems }) => (problems.length ? badge('warning', plural(problems.length, 'problem')) : badge('good', 'running'))),
      minor('Partitions', service => service.partitions),
      minor('Version', service => service.version),
      numeric('Lag of standbys', service => service.lag),
      numeric('Snapshot', service => service.snapshot_age_ms, age),
      minor('Apply', service => service.apply_ns, nanos),
    ], { none: 'There are no services. A program that embeds the engine adds them.' }),
  ];
}

function service(data) {
  const found = data.services.find(({ name }) => name === route.name);
  if (!found) return empty('There is no such service.');
  const gauges = row => Object.keys(row.details.gauges);
  const own = found.replicas.filter(row => row.leads && row.details && (row.details.status_line || row.details.addresses || gauges(row).length));
  const stage = ({ status }) => badge({ running: 'good', stopped: 'critical' }[status?.stage] ?? 'idle', status?.stage ?? 'silent');
  return [
    heading(found.name, 'Lag counts records, and Apply is the mean time for one. The outbox holds output that has not arrived yet.'),
    serviceProblems([found]),
    table(found.replicas, [
      column('Partition', row => `${found.name}:${row.partition}`, '.long', row => row.partition),
      column('Replica', row => h('span.place', `Node ${row.node}`, h('span.soft', row.leads ? ' leader' : ' standby')), '', row => row.node),
      column('State', stage),
      minor('Applied', row => row.status?.applied),
      numeric('Lag', row => row.lag),
      minor('Apply', row => row.apply_ns, nanos),
      minor('Size', row => row.status?.snapshot?.bytes, bytes),
      numeric('Snapshot', row => row.snapshot_age_ms, age),
      minor('Timers', row => row.status?.timers),
      minor('Outbox', row => row.status?.unshipped_bytes, bytes),
    ]),
    own.length > 0 && [h('h2', 'What the leaders report'), table(own, [
      column('Partition', row => `${found.name}:${row.partition}`, '.long'),
      column('Status', row => row.details.status_line, '.prose'),
      minor('Addresses', row => row.details.addresses),
      ...[...new Set(own.flatMap(gauges))].map(name => numeric(name, row => row.details.gauges[name], value => value?.toLocaleString('en') ?? '')),
    ], { isShort: true })],
    commands([byKafka('Take snapshots now', 'service snapshot', found.name)]),
  ];
}

function handoffTable(handoffs) {
  return handoffs.length > 0 && [h('h2', 'Latest moves between cores'), table(handoffs, [
    column('Partition', partitionLink, '.long'),
    column('From', row => coreName(row.node, row.from)),
    column('To', row => link(`core ${row.to}`, { view: 'cores', node: row.node, core: row.to })),
    column('When', row => `${seconds(row.ago_ms / 1000)} ago`, '.number'),
  ], { isShort: true })];
}

const withHandoffs = async data => Object.assign(...(await Promise.all([data, api('handoffs')])));

function moves({ moves, total, handoffs, balancer, summary }) {
  const chips = nodes => nodes.map(node => h('span.chip', node));
  const without = (move, others) => move.replicas.filter(node => !others.includes(node));
  const columns = [
    column('Partition', partitionLink, '.long'),
    column('From', move => chips(move.from ?? without(move, move.adding))),
    column('To', move => chips(move.to ?? without(move, move.removing))),
    column('Reason', move => move.reason ?? 'an operator asked', '.prose'),
    minor('Size', move => move.size_bytes, bytes),
  ];
  const list = (title, rows) => rows?.length > 0 && [h('h2', title), table(rows, columns, { isShort: true })];
  return [
    heading('Moves', 'New replicas copy the log and join the ISR. Only then are the old ones dropped.'),
    balancer && h('.card', [summary, ...balancer.notes].map(text => h('p', `${text[0].toUpperCase()}${text.slice(1)}.`))),
    table(moves, [
      ...columns,
      minor('Copying', move => move.bytes_in, rate),
      minor('Time left', move => move.seconds_left, seconds),
      column('Progress', move => meter(move.progress, percent(move.progress)), '.number'),
    ], { total, none: 'No partition is moving.' }),
    commands([
      byAdmin('Show a plan that evens out the nodes', 'cluster rebalance'),
      moves.length ? byAdmin('Cancel a move', 'partition cancel', partitionName(moves[0]))
        : byAdmin('Move one partition', 'partition move TOPIC:0 --to 1,2,3'),
      balancer?.mode === 'on' && byAdmin('Pause or resume balancing', `cluster balance ${balancer.is_paused ? 'resume' : 'pause'}`),
    ]),
    list('Planned', balancer?.next),
    list('Latest moves between nodes', balancer?.latest),
    handoffTable(handoffs),
  ];
}

// Cores, a record's time and streams

const HUES = [205, 275, 150, 325, 240, 110, 178, 300];
const topicHues = new Map();

function hueOf(topic) {
  if (!topicHues.has(topic)) topicHues.set(topic, HUES[topicHues.size % HUES.length]);
  return `--hue: ${topicHues.get(topic)}`;
}

/** Draws how long a core's turns took. The scale is logarithmic, because the few long ones matter. */
function turnBars(turns, bounds) {
  const all = sum(turns, Number);
  const name = at => (at < bounds.length ? `up to ${micros(bounds[at])}` : `over ${micros(bounds.at(-1))}`);
  const tail = turns.findIndex((_, at) => sum(turns.slice(at + 1), Number) <= all / 1000);
  return h('',
    h('.turns', turns.map((number, at) => h(bounds[at] <= 1000 ? 'i' : 'i.long', {
      style: `height: ${(100 * Math.log1p(number)) / Math.log1p(all || 1)}%`, title: `${plural(number, 'turn')} ${name(at)}`,
    }))),
    h('small', `turns: p99.9 ${name(tail)}`));
}

function coreColumn(core, fullRate, bounds) {
  const height = traffic => `height: ${(100 * traffic) / fullRate}%`;
  const hasRoom = traffic => traffic / fullRate > 0.038;
  // Blocks are ordered by name, so that they keep their places while rates change.
  const blocks = core.busiest.filter(block => block.bytes_in / fullRate > 0.008)
    .sort((a, b) => b.is_leader - a.is_leader || collate(partitionName(a), partitionName(b)));
  const rest = Math.max(0, core.bytes_written - sum(blocks, block => block.bytes_in));
  const others = plural(core.replicas - blocks.length, 'other');
  return h('.core.stack',
    h('', h('b', `Core ${core.shard}`), h('small', core.cpu != null && ` CPU ${core.cpu}`)),
    core.is_silent ? badge('critical', 'no answer') : meter(core.busy, `${percent(core.busy)} busy`, core.busy >= 0.9),
    h('.tank',
      blocks.map(block => h(block.is_leader ? 'a.block' : 'a.block.follower', {
        href: href({ view: 'topic', name: block.topic }), style: `${height(block.bytes_in)}; ${hueOf(block.topic)}`,
        title: `${partitionName(block)}, ${block.is_leader ? 'leader' : 'follower'}, ${rate(block.bytes_in)}`,
      }, hasRoom(block.bytes_in) && [h('span', block.topic), block.partition])),
      h('.block.rest', { style: height(rest), title: `${others}, ${rate(rest)}` }, hasRoom(rest) && others)),
    h('', h('b', rate(core.bytes_written)), h('br'), h('small', `leads ${count(core.leaders)} of ${count(core.replicas)}`)),
    core.turns && !core.is_silent && turnBars(core.turns, bounds),
    core.stall && h('small', { title: 'The longest recent turn' }, `stall of ${micros(core.stall.us)}: ${core.stall.cause}`));
}

/** Draws each core of a node as a square that darkens with its load. Those that have columns are framed. */
function heat({ id, cores, busy_percent }) {
  return [h('b', `Node ${id}`), h('', busy_percent.map((busy, core) => h(cores.some(({ shard }) => shard === core) ? 'a.shown' : 'a', {
    href: href({ view: 'cores', node: id, core }), style: `--share: ${busy ?? 100}%${busy == null || busy >= 90 ? '; --water: var(--warning)' : ''}`,
    title: `Node ${id} core ${core}: ${busy == null ? 'no answer' : `${busy}% busy`}`, tabindex: core % 8 ? -1 : null,
  })))];
}

function cores({ nodes, turn_bounds_us, handoffs }) {
  const all = nodes.flatMap(node => node.cores);
  const fullRate = max(all, core => core.bytes_written) * 1.06 || 1;
  const busiest = all.flatMap(core => core.busiest).sort((a, b) => b.bytes_in - a.bytes_in);
  const legend = [...new Set(busiest.map(block => block.topic))].slice(0, HUES.length)
    .map(name => [name, hueOf(name)]).sort().map(([name, style]) => h('small', h('i.block', { style }), name));
  return [
    heading('Cores', 'A block is a partition, as tall as the bytes written to it. Leaders are solid, followers are pale.'),
    nodes.some(node => node.cores.length < node.busy_percent.length) && h('.card.stack',
      h('small', 'A square is a core, as dark as it is busy. Choose one to see it and its neighbours.'), h('.heat', nodes.map(heat))),
    h('.hosts', nodes.filter(node => node.cores.length).map(node => h('section.card.stack', { style: `--cores: ${node.cores.length}` },
      h('h2', `Node ${node.id}`), h('.cores', node.cores.map(core => coreColumn(core, fullRate, turn_bounds_us)))))),
    h('.row', legend.length ? legend : h('small', 'Nothing is being written.')),
    handoffTable(handoffs),
  ];
}

/** Returns the steps of a trace, those that the high watermark waited for (`path`), and the longest of these. */
function stepsOf({ appended_us, flushed_us, followers, committed_us }) {
  const step = (name, from, to) => ({ name, from, to, time: to - from });
  const wait = (name, from, to) => (to > from ? [step(name, from, to)] : []);
  const branches = followers.toSorted((a, b) => a.node - b.node).map(({ node, sent_us, acked_us }) => [
    ...wait(`Wait for the stream to node ${node}`, appended_us, sent_us),
    step(acked_us == null ? `Wait until node ${node} left the ISR` : `Replication to node ${node}`, sent_us, acked_us ?? committed_us),
  ]);
  if (flushed_us != null) branches.unshift([step('Flush on the leader', appended_us, flushed_us)]);
  if (!branches.length) branches.push([step('Append in memory', appended_us, appended_us)]);
  const last = maxBy(branches, branch => branch.at(-1).to);
  const before = wait('Wait for room in the journal', 0, appended_us);
  const after = wait('Wait for an ISR change', last.at(-1).to, committed_us);
  const path = [...before, ...last, ...after];
  return { steps: [...before, ...branches.flat(), ...after], path, slowest: maxBy(path, ({ time }) => time) };
}

const track = (steps, slowest, full) => h('.track', steps.map(step => h(step === slowest ? 'i.slowest' : 'i',
  { title: step.name, style: `left: ${(100 * step.from) / (full || 1)}%; width: ${(100 * step.time) / (full || 1)}%` })));

function waterfall({ node, core, trace, steps, slowest }) {
  return h('section.card.stack',
    h('', h('h2', `${slowest.name} is the slowest step`),
      h('small', `${bytes(trace.bytes)} for ${partitionName(trace)}, led by node ${node}, core ${core.shard}`)),
    h('.steps',
      steps.map(step => [
        h(step === slowest ? 'b' : 'span', step.name), track([step], slowest, trace.committed_us), h('.number', micros(step.time)),
      ]),
      h('.minor'), h('small.spread', h('span', 'Receipt'), h('span', 'High watermark')), h('b.number', micros(trace.committed_us))));
}

function time({ nodes }) {
  const rows = nodes.flatMap(({ id, cores }) => cores.filter(core => core.samples).map(core => {
    const trace = route.slowest ? core.slowest : core.median;
    return { id: `${id}.${core.shard}`, node: id, core, trace, ...stepsOf(trace) };
  }));
  const total = row => row.trace.committed_us;
  const longest = rows.length > 0 && maxBy(rows, total);
  const chosen = rows.find(row => row.id === route.core) ?? longest;
  return [
    heading('A record’s time', 'Real appends of the last 10 seconds, from receipt at the leading core to the high watermark.',
      toggle('Median', !route.slowest, () => choose({ slowest: null })),
      toggle('Slowest', !!route.slowest, () => choose({ slowest: true }))),
    chosen && waterfall(chosen),
    table(rows, [
      column('Leader', row => link(coreName(row.node, row.core.shard), { ...route, core: row.id }, row === chosen)),
      column('Slowest step', row => row.slowest.name),
      minor('Samples', row => row.core.samples),
      minor('Leader’s flush', ({ trace }) => trace.flushed_us && trace.flushed_us - trace.appended_us, micros),
      column('Receipt to high watermark', row => track(row.path, row.slowest, total(longest)), '.bar.minor'),
      numeric('Total', total, micros),
    ], { none: 'No append has reached the high watermark in the last 10 seconds of watching.' }),
  ];
}

function streamState({ to }) {
  if (to.lag_us >= 1e6) return badge('warning', `${micros(to.lag_us)} behind`);
  if (!to.credit_bytes) return badge('warning', 'no credit');
  return to.out_of_sync ? badge('notice', `${count(to.out_of_sync)} catching up`) : badge('good', 'in sync');
}

function streams({ nodes }) {
  const rows = nodes.flatMap(({ id, figures }) => figures?.streams.map(stream => ({ node: id, ...stream })) ?? []);
  const credit = ({ to }) => 1 - to.credit_bytes / (to.window_bytes || 1);
  return [
    heading('Streams', 'A leading core pushes records to each following core, as far as the follower’s credit allows.'),
    table(rows, [
      column('Leader', row => coreName(row.node, row.shard), '', row => row.node),
      column('Follower', ({ to }) => coreName(to.node, to.shard), '', ({ to }) => to.node),
      column('State', streamState, '', ({ to }) => -to.lag_us),
      minor('Partitions', ({ to }) => to.partitions),
      metered('Sent', rows, row => row.bytes_out, rate),
      column('Credit in use', row => meter(credit(row), percent(credit(row)), credit(row) > 0.75), '.number.minor', credit),
      minor('Credit left', ({ to }) => to.credit_bytes, bytes),
      minor('Lag, records', ({ to }) => to.lag_records),
    ], { none: 'No partition is being replicated.' }),
  ];
}

// The frame: routes, polling and keys

const VIEWS = {
  overview: { title: 'Overview', draw: overview },
  topics: { title: 'Topics', draw: topics, load: () => api('topics') },
  topic: { parent: 'topics', draw: topic, load: loadTopic },
  groups: { title: 'Groups', draw: groups, load: () => api('groups') },
  group: { parent: 'groups', draw: group, load: () => api('group', { name: route.name, skip: route.skip }) },
  nodes: { title: 'Nodes', draw: nodes },
  moves: { title: 'Moves', draw: moves, load: () => withHandoffs(api('moves', { skip: route.skip })) },
  cores: { title: 'Cores', draw: cores, load: () => withHandoffs(api('cores', { only: 'near', node: route.node, core: route.core })) },
  time: { title: 'Record time', draw: time, load: () => api('cores', { only: 'slowest' }) },
  streams: { title: 'Streams', draw: streams, load: () => api('overview') },
  services: { title: 'Services', draw: services, load: () => api('services') },
  service: { parent: 'services', draw: service, load: () => api('services', { name: route.name }) },
  queues: { title: 'Queues', draw: queues, load: () => api('queues') },
  queue: { parent: 'queues', draw: queue, load: () => api('queues', { name: route.name }) },
};
const TABS = Object.keys(VIEWS).filter(name => VIEWS[name].title);
const [nav, status, main, footer] = ['nav', '#status', 'main', 'footer'].map(selector => document.querySelector(selector));

async function api(path, parameters = {}) {
  // The base leaves out a login in the page's address, which fetch would refuse.
  const url = new URL(`api/${path}?${query(parameters)}`, location.origin + location.pathname);
  const response = await fetch(url, { signal: AbortSignal.timeout(REQUEST_MS_MAX) });
  if (response.ok) return response.json();
  const { error = `the node answered with status ${response.status}` } = await response.json().catch(() => ({}));
  throw new Error(`${error[0].toUpperCase()}${error.slice(1)}.`);
}

function verdict({ cluster, lost, isPaused }) {
  const worst = cluster?.problems[0];
  if (isPaused) return ['idle', 'Paused'];
  if (lost) return ['critical', 'No connection'];
  if (!cluster) return ['idle', 'Connecting'];
  return worst ? [worst.severity, worst.title] : ['good', 'Healthy'];
}

function update(change) {
  const { cluster, data, error, lost, isPaused } = Object.assign(state, change);
  const view = VIEWS[route.view];
  const [tone, words] = verdict(state);
  document.title = `${tone === 'good' ? view.title ?? route.name : words} · Highwater`;
  patch(nav, TABS.map(tab => link(VIEWS[tab].title, { view: tab }, tab === (view.parent ?? route.view))));
  patch(status, [link(badge(tone, words), { view: 'overview' })]);
  const silent = cluster?.nodes.filter(node => node.state === 'down' || data?.missing?.includes(node.id)) ?? [];
  main.classList.toggle('stale', !!lost);
  patch(main, [
    lost && h('section.card.problem.critical.lost', h('',
      h('h2', badge('critical', cluster ? `Node ${cluster.node}, which serves this page, does not answer` : 'The node does not answer')),
      h('p', cluster && `These figures are from ${utc(state.history.at(-1).at).slice(11, 19)} UTC. `,
        'Every other node has this page too.'), h('small', lost))),
    error && !lost && empty(error),
    data && silent.length > 0 && badge('warning', `Figures of node ${silent.map(node => node.id).join(', ')} are missing.`),
    cluster && (data || !view.load) && view.draw(data),
  ]);
  patch(footer, [
    h('span', cluster && `Cluster ${cluster.cluster_id}, seen from node ${cluster.node}. Run the commands on its host.`),
    h('.row',
      h('span.minor', h('kbd', '1'), ' to ', h('kbd', TABS.length % 10), ' views'), h('span.minor', h('kbd', '/'), ' filter'),
      h('button', { onclick: togglePause }, h('kbd.minor', 'p'), isPaused ? ' resume updates' : ' pause updates')),
  ]);
}

const togglePause = () => update({ isPaused: !state.isPaused });

/** Applies what `load` returns, again and again, and less often if it is slow. Returns a function that ends this. */
function poll(everyMs, load, isNew) {
  let isEnded = false;
  (async () => {
    for (; !isEnded; isNew = false) {
      const began = performance.now();
      const isWanted = () => !isEnded && (isNew || !(state.isPaused || document.hidden));
      const change = isWanted() && (await load(isNew));
      if (change && isWanted()) update(change);
      await new Promise(resolve => setTimeout(resolve, Math.max(everyMs, performance.now() - began)));
    }
  })();
  return () => (isEnded = true);
}

let endViewPoll;

function onRoute(reload = true) {
  const [name, parameters] = location.hash.slice(1).split('?');
  const old = route;
  route = { ...Object.fromEntries(new URLSearchParams(parameters)), view: Object.hasOwn(VIEWS, name) ? name : 'overview' };
  const isElsewhere = old.view !== route.view || old.name !== route.name;
  if (isElsewhere) {
    main.replaceChildren();
    if (old.view) main.focus();
    scrollTo(0, 0);
  }
  if (reload) for (const open of main.querySelectorAll('details[open]')) open.open = false;
  update(isElsewhere ? { data: null, error: null } : {});
  // Typing into a filter needs no new data.
  if (!isElsewhere && old.filter !== route.filter) return;
  const { load } = VIEWS[route.view];
  const attempt = isNew => load(isNew).then(data => ({ data, error: null }), error => ({ error: error.message }));
  endViewPoll?.();
  endViewPoll = load && poll(VIEW_EVERY_MS, attempt, reload);
}

/** Changes choices within the current view. */
function choose(change, { reload = true } = {}) {
  history.replaceState(null, '', href({ ...route, ...change }));
  onRoute(reload);
}

addEventListener('hashchange', () => onRoute());
addEventListener('keydown', event => {
  if (event.key === 'Escape') main.focus({ preventScroll: true });
  if (event.target.matches('input') || event.ctrlKey || event.metaKey || event.altKey) return;
  const tab = TABS['1234567890'.indexOf(event.key)];
  if (tab) location.hash = tab;
  else if (event.key === '/') main.querySelector('input')?.focus();
  else if (event.key === 'p') togglePause();
  else return;
  event.preventDefault();
});

onRoute();
poll(OVERVIEW_EVERY_MS, () => api('overview', { brief: true }).then(
  cluster => ({ cluster, history: historyWith(cluster), lost: null }),
  error => ({ lost: error.message })), true);
