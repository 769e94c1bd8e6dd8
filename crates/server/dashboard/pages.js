// The pages. Each is a function from the state, and the parts of its path, to elements.

import { EVENT_LEVELS, FIGURES, NODE_LEVELS, SPAN_MS, circle, pairChart, timeline, trendChart } from './charts.js';
import {
  badge, bytes, clock, command, count, details, element, figures, link, micros, millis, note, prose, section,
  sentence, table,
} from './elements.js';

/** A report of this age is shown as old. */
const OLD_MS = 4_000;
const LINK_STATES = {
  closed: ['error', 'broken'], ended: ['error', 'broken'], silent: ['error', 'broken'],
  flapping: ['warning', 'flapping'], lossy: ['warning', 'lossy'], narrow: ['warning', 'narrow'],
};

const heading = (...text) => element('h1', {}, text);
const nodeLink = id => link(`node/${id}`, `Node ${id}`);
const isCurrent = node => node.age_ms != null && node.age_ms < OLD_MS && node.status.state !== 'dead';
const perSecond = (measured, value) => (value * 1e3) / Math.max(1, measured.interval_ms);
const levelOf = finding => (finding.severity === 'critical' ? 'error' : 'warning');
const commands = (...all) => section('More on the command line', all.map(command));

export const headline = ({ findings }) =>
  (findings.length ? sentence(findings[0].what) : 'Everything works. There is nothing to do.');

function whyRoute(route) {
  if (!route) return 'No report.';
  if (route.path.length === 0) return 'No path leads there.';
  if (route.path.length === 2) return 'Direct: no detour is cheaper by enough.';
  const state = route.is_avoided ? 'avoided by an operator' : LINK_STATES[route.link]?.[1] ?? 'slower';
  return `Via ${route.path.join('–')}: the direct link is ${state}.`;
}

/** The link and the route from `node` to `peer`, as that node has reported them. */
function direction(node, peer) {
  const { measured, peers } = node.report;
  const values = measured.links.find(link => link.peer === peer);
  return { route: peers.find(to => to.peer === peer), values, traffic: perSecond(measured, values?.bytes ?? 0) };
}

function linkState(ends, routes) {
  if (!ends.every(isCurrent)) return ['faint', 'node not heard'];
  const worst = Object.keys(LINK_STATES).find(state => routes.some(route => route.link === state));
  if (worst) return LINK_STATES[worst];
  if (routes.some(route => route.is_avoided)) return ['warning', 'avoided'];
  // A slow node answers probes late, which says nothing about its links.
  const isBypassed = routes.some(route => route.path.length > 2 && route.since_ms > 5_000);
  return isBypassed && ends.every(node => node.status.state !== 'slow') ? ['warning', 'bypassed'] : ['good', 'works'];
}

/** One entry for each pair of nodes, the worst first. */
function linksOf({ nodes }) {
  const pair = (one, other) => {
    const [a, b] = [one.status.id, other.status.id];
    const both = [[one, b], [other, a]].filter(([node]) => isCurrent(node)).map(end => direction(...end));
    const routes = both.flatMap(({ route }) => route ?? []);
    const [level, state] = linkState([one, other], routes);
    const why = whyRoute(routes.find(route => route.path.length !== 2) ?? routes[0]);
    const rtt = level === 'error' ? null : both[0]?.values?.rtt_us;
    return { a, b, level, state, why, rtt, traffic: both.reduce((sum, end) => sum + end.traffic, 0) };
  };
  const rank = link => ['error', 'warning', 'faint', 'good'].indexOf(link.level);
  const all = nodes.flatMap((one, at) => nodes.slice(at + 1).map(other => pair(one, other)));
  return all.sort((one, other) => rank(one) - rank(other));
}

const linkTable = (title, links) => table(title, ['Link', 'State', '#Round trip', '#Traffic', '*Route'],
  links.map(({ a, b, level, state, rtt, traffic, why }) =>
    [link(`route/${a}/${b}`, `Link ${a}–${b}`), badge(level, state), micros(rtt), `${bytes(traffic)}/s`, why]));

function reportAge(node) {
  if (node.age_ms == null) return badge('warning', 'none');
  const text = `${millis(Math.max(1, node.age_ms))} ago`;
  return isCurrent(node) ? `${Math.round(node.age_ms / 1e3)} s ago` : badge('warning', text);
}

const nodeFigures = ({ report: { measured } }) => [
  ['Confirmed/s', count(perSecond(measured, measured.confirmed))],
  ['Delivered/s', count(perSecond(measured, measured.delivered))],
  ['Worst sync', micros(measured.fsync_us || null)],
  ['Worst loop lag', micros(measured.lag_us)],
  ['Processor', `${count(perSecond(measured, measured.processor_ms) / 10)} %`],
];

function nodeTable({ nodes, shards }) {
  const columns = ['Node', 'State', 'Report', '#Leads', ...nodeFigures(nodes[0]).map(([name]) => `#${name}`)];
  return table('Nodes', columns, nodes.map(node => {
    const { id, state } = node.status;
    const values = isCurrent(node) ? nodeFigures(node).map(([, value]) => value) : [];
    const leads = shards.filter(shard => shard.leader === id).length;
    return [nodeLink(id), badge(NODE_LEVELS[state], state), reportAge(node), leads, ...values];
  }));
}

function cluster(overview, showsAll) {
  const links = linksOf(overview);
  const odd = links.filter(({ level }) => level === 'error' || level === 'warning');
  const all = linkTable('Links', links);
  return section('Nodes and links', element('div', { class: 'beside' },
    element('div', {}, circle(overview.nodes, links), note('Thicker links carry more. Dashed ones have a problem.')),
    element('div', {}, nodeTable(overview),
      showsAll ? all : [linkTable('Links with a problem', odd), details(`All ${links.length} links`, all)],
      note('Leads: its number of shards as leader. Sync: a write to its disk. Loop lag: a delay of its process.'))));
}

const rates = load => [count(load?.messages_per_second), load && `${bytes(load.bytes_per_second)}/s`];

function shardTable(shards, placement) {
  const columns = ['Shard', 'Leader', 'Preferred', '#Messages/s', '#Traffic', '#Term', 'Replicas', 'In sync'];
  return table('Shards', columns, shards.map(({ id, leader, term, replicas, in_sync }) => {
    const placed = placement?.shards.find(shard => shard.id === id);
    return [
      id, leader ? nodeLink(leader) : badge('error', 'none'), placed && `${placed.intended[0]} (${placed.goal ?? 'hash'})`,
      ...rates(placed?.load), term, replicas.join(', '),
      badge(in_sync.length < replicas.length ? 'warning' : 'good', in_sync.join(', ') || 'none'),
    ];
  }));
}

const placementTable = ({ nodes, held_back }) => [
  table('Placement', ['Node', 'Zone', '#Weight', '#Replicas', '#Leads', '#Messages/s', '#Traffic'],
    nodes.map(node => [nodeLink(node.id), node.zone, node.weight, node.replicas, node.leads, ...rates(node.load)])),
  note('Load: what a leader takes from producers and gives to consumers. ', held_back && prose(sentence(held_back))),
];

const eventTable = events => table('Events', ['Time (UTC)', 'Level', 'Seen by node', '*Event'],
  events.map(({ time_ms, level, nodes, text }) => [clock(time_ms), badge(EVENT_LEVELS[level], level), nodes, prose(text)]));

/** Five events. Warnings on the timeline have priority, because each causes many other events. */
function latestEvents({ time_ms }, events) {
  const warnings = events.filter(event => event.level !== 'info' && event.time_ms > time_ms - SPAN_MS);
  const shown = [...new Set([...warnings.slice(0, 4), ...events])].slice(0, 5);
  return events.filter(event => shown.includes(event));
}

const eventsAbout = ({ events }, ...words) => section('Events', eventTable(
  events.filter(event => words.every(word => event.text.split(/[ :;,]/).includes(word))).slice(0, 30)));

/** The limits are those by which the node makes its findings. */
function groupState(address, { consumers, oldest_ms }) {
  if (address.is_partial) return badge('warning', 'a shard does not report');
  if (consumers === 0) return oldest_ms >= 10_000 ? badge('error', 'stuck: no consumer') : badge('faint', 'no consumer');
  return oldest_ms >= 30_000 ? badge('warning', 'behind') : badge('good', 'keeps up');
}

/** A sum over shards is a lower limit while one does not report. */
const total = (address, number, text = count) => text(number) + (address.is_partial ? '+' : '');
const waiting = (address, group) => count(group.lag) + (group.has_more || address.is_partial ? '+' : '');

function addressRows(row) {
  const name = () => link(`address/${row.address}`, row.address);
  const dead = () => (row.dead_letters ? badge('warning', total(row, row.dead_letters)) : total(row, 0));
  if (row.groups.length === 0) {
    if (row.is_partial) return [[name(), null, null, groupState(row, {})]];
    return [[name(), dead(), null, badge('faint', 'no group'), count(row.messages)]];
  }
  const hidden = row.group_count - row.groups.length;
  return row.groups.map((group, at) => [
    name(),
    // The dead letters of all groups share a queue.
    at === 0 ? dead() : '',
    [link(`group/${row.address}/${group.group}`, group.group), hidden > 0 && at === row.groups.length - 1 && ` and ${hidden} more`],
    groupState(row, group), waiting(row, group), millis(group.oldest_ms), total(row, group.held), group.consumers,
  ]);
}

const addressTable = addresses => table('Addresses',
  ['Address', '#Dead letters', 'Group', 'State', '#Waiting', '#Oldest', '#Held', '#Consumers'],
  addresses.flatMap(addressRows));

function summary(overview) {
  const [first, ...others] = overview.findings;
  return element('section', {}, heading(badge(first ? levelOf(first) : 'good', headline(overview))),
    first && element('p', {}, sentence(first.meaning), ' ', prose(sentence(first.action))),
    element('ul', {}, others.map(finding => element('li', {},
      element('strong', {}, badge(levelOf(finding), sentence(finding.what))), ' ', sentence(finding.meaning), ' ',
      prose(sentence(finding.action))))));
}

function nextSteps({ findings, address_count }) {
  const step = ({ what, action, node }) => {
    const named = action.split('`').filter((_, at) => at % 2);
    const events = `swarmmq events --since 15m${node ? ` --node ${node}` : ''}`;
    // Commands that remove or overwrite need the sentence around them.
    const next = named.find(text => / (ls|info|explain|status|clear|renew)\b|--dry-run/.test(text)) ?? events;
    const advice = sentence(action).replace(`: \`${next}\`.`, ':');
    return [element('p', {}, element('strong', {}, sentence(what)), ' ', prose(advice)), command(next)];
  };
  const idle = address_count ? 'swarmmq events --since 24h --warnings' : "swarmmq send shop.orders 'two apples'";
  return section('Next step', findings.length ? findings.map(step) : command(idle));
}

const filterField = (label, value) => element('p', { class: 'controls' },
  element('label', {}, `${label} `, element('input', { type: 'search', maxlength: 200, value })));

const searchAge = ({ found }) => found.age_ms > OLD_MS && badge('warning', `These figures are ${millis(found.age_ms)} old.`);

/** The address of a page, or why it is missing. */
function withAddress(state, name, page) {
  const row = state.found?.addresses.find(row => row.address === name);
  if (row) return [page(row), searchAge(state)];
  return [heading(`Address ${name}`), note(state.found ? 'This node knows no such address.' : 'Asking the nodes…')];
}

const RANGES = [[15, '15 min'], [60, '1 h'], [360, '6 h'], [1440, '24 h']];

/** "Since when?" for an address and some of its groups. */
const trendSection = ({ trend, minutes }, groups) => section('Rates and backlog',
  element('p', { class: 'controls' }, RANGES.map(([range, name]) =>
    element('button', { 'data-minutes': range, 'aria-pressed': range === minutes }, name))),
  element('div', {}, trend ? trendChart(trend, minutes, groups) : note('Asking the nodes…')),
  note(`Each point is ${minutes > 60 ? '5 minutes' : '10 s'}; backlogs are those at its end.`));

/** "Who?" and "why?" for the groups that `isShown` accepts. */
function detailSections({ found: { details, time_ms } }, row, isShown) {
  const ago = time => `${millis(Math.max(1_000, time_ms - time))} ago`;
  const [consumers, reasons] = [details.consumers, details.reasons].map(all => all.filter(({ group }) => isShown(group)));
  const isSample = details.reasons.reduce((sum, { messages }) => sum + messages, 0) < row.dead_letters;
  return [
    section('Consumers', table('Subscribed consumers', ['Group', 'Principal', 'From', 'Node', 'Since', '#Held', '#Delivered/s'],
      consumers.map(it => [it.group, it.principal, it.source, nodeLink(it.node), ago(it.since_ms), count(it.held),
        count(it.delivered_millihertz / 1e3)]))),
    section('Dead letters', table('Reasons', ['Group', '#Messages', 'First', 'Last', '*Reason'],
      reasons.map(it => [it.group, count(it.messages), ago(it.oldest_ms), ago(it.newest_ms), it.reason])),
    isSample && note('These are the most frequent reasons among the latest dead letters.')),
  ];
}

const controlNotes = ({ found }, isShown) => element('div', {}, found.details.controls.filter(([group]) => isShown(group))
  .map(([group, words]) => element('p', {}, badge('warning', `Group ${group}: ${words}`))));

const VERDICT_LEVELS = { harmful: 'error', worse: 'warning', no_harm_seen: 'good', better: 'good' };

/** The running or the latest trial or experiment. */
function trialSection({ trial: { number, plan, old, end, ratios_permille }, trying, left_ms, finding, interval }) {
  const state = end
    ? `It has ended, and the value was ${end.is_kept ? 'kept' : 'taken back'}.`
    : `It runs, at most for another ${millis(Math.max(1, left_ms))}. Nodes with the new value: ${trying.join(', ') || 'none'}.`;
  return section(`${plan.window_ms ? 'Experiment' : 'Trial'} ${number}: ${plan.name}=${plan.value} against ${old}`,
    element('p', {}, state),
    element('p', {}, badge(VERDICT_LEVELS[finding.verdict] ?? 'faint', finding.verdict.replaceAll('_', ' ')), ': ', finding.figures),
    ratios_permille.length > 0 && pairChart(ratios_permille, interval));
}

export const PAGES = {
  '': ({ overview, points, events }) => [
    summary(overview),
    figures(FIGURES.map(([title, field, format]) => [title, format(overview.rates[field])])),
    cluster(overview, false),
    section('Timeline', timeline(overview.time_ms, points, events), eventTable(latestEvents(overview, events)),
      note(link('events', 'All events'))),
    section('Addresses, the longest wait first', addressTable(overview.addresses.slice(0, 10)),
      note(link('addresses', 'All addresses'), '. Held: delivered, and not settled yet.')),
    nextSteps(overview),
  ],

  addresses: state => {
    const shown = state.filter ? state.found : state.overview;
    return [heading('Addresses'), element('section', {}, filterField('Name contains', state.filter),
      note(`The 100 with the longest wait are listed; a search finds any of all ${count(state.overview.address_count)}.`),
      shown ? addressTable(shown.addresses) : note('Asking the nodes…'), state.found && searchAge(state))];
  },

  address: (state, name) => withAddress(state, name, row => [
    heading(`Address ${name}`),
    figures([['Stored', total(row, row.messages)], ['Size', total(row, row.bytes, bytes)],
      ['Not due yet', total(row, state.found.details.delayed)], ['Oldest waiting', millis(row.oldest_ms)],
      ['Dead letters', total(row, row.dead_letters)], ['Order', row.order]]),
    section('Groups', addressTable([row]), controlNotes(state, () => true)),
    trendSection(state, row.groups.slice(0, 3).map(({ group }) => group).sort()),
    detailSections(state, row, () => true),
    eventsAbout(state, name),
    commands(`swarmmq address info ${name}`, `swarmmq dlq ls ${name}`, `swarmmq events --kind trace,sample --address ${name}`),
  ]),

  group: (state, address, name) => withAddress(state, address, row => {
    const group = row.groups.find(group => group.group === name);
    const title = heading(`Group ${name} of `, link(`address/${address}`, address));
    if (!group) return [title, note('No leader reports such a group.')];
    return [title, element('p', {}, groupState(row, group)), controlNotes(state, it => it === name),
      figures([['Waiting', waiting(row, group)], ['Oldest waiting', millis(group.oldest_ms)], ['Held', total(row, group.held)],
        ['Consumers', group.consumers], ['Dead-lettered so far', total(row, group.dead_lettered)]]),
      trendSection(state, [name]), detailSections(state, row, it => it === name),
      eventsAbout(state, address, name),
      commands(`swarmmq group info ${address} ${name}`, `swarmmq dlq ls ${address} --group ${name}`)];
  }),

  nodes: ({ overview, placement }) => [
    heading('Nodes and routes'), cluster(overview, true),
    section('Shards', placement && placementTable(placement), shardTable(overview.shards, placement)),
    commands('swarmmq placement plan', 'swarmmq events --kind move'),
  ],

  node: ({ overview, events, placement }, number) => {
    const node = overview.nodes.find(node => String(node.status.id) === number);
    if (!node) return [heading('No such node')];
    const [{ id, state, version }, { measured }] = [node.status, node.report];
    return [
      heading(`Node ${id} `, badge(NODE_LEVELS[state], state)),
      note(`Version ${version || 'unknown'}. Clients: ${node.client || 'none'}. Latest report: `, reportAge(node), '.'),
      element('div', {}, node.age_ms != null && figures([...nodeFigures(node),
        ['p99 to confirm', micros(measured.confirm.p99_us)], ['p99 to deliver', micros(measured.deliver.p99_us)],
        ['p99 to settle', micros(measured.settle.p99_us)], ['Connections', count(measured.connections)],
        ['Free disk', bytes(measured.free_bytes)]])),
      section('Links', linkTable('Links', linksOf(overview).filter(({ a, b }) => a === id || b === id))),
      section('Shards', shardTable(overview.shards.filter(shard => shard.replicas.includes(id)), placement)),
      section('Events', eventTable(events.filter(event => event.peer === id || event.nodes === number).slice(0, 30))),
      commands(`swarmmq events --node ${id} --kind measurement --since 15m`),
    ];
  },

  route: ({ overview, events }, ...numbers) => {
    const ends = overview.nodes.filter(node => numbers.includes(String(node.status.id)));
    if (ends.length !== 2) return [heading('No such route')];
    const [{ a, b, level, state }] = linksOf({ nodes: ends });
    const row = ([node, peer]) => {
      const { route, values, traffic } = direction(node, peer);
      return [nodeLink(node.status.id), reportAge(node), whyRoute(route), micros(route?.cost_us), millis(route?.since_ms),
        micros(values?.rtt_us), values && `${values.loss_permille / 10} %`, `${bytes(traffic)}/s`];
    };
    const concerns = (event, from, to) => event.peer === to && event.nodes.split(',').includes(String(from));
    const own = events.filter(event => ['link', 'route'].includes(event.kind) && (concerns(event, a, b) || concerns(event, b, a)));
    return [
      heading(`Link ${a}–${b} `, badge(level, state)),
      section('Routes', table('Both directions',
        ['From', 'Report', '*Route', '#Cost', '#In use for', '#Direct round trip', '#Loss', '#Received'],
        [[ends[0], b], [ends[1], a]].map(row))),
      section('Events', eventTable(own.slice(0, 30))),
      commands(`swarmmq route explain ${a} ${b}`),
    ];
  },

  events: ({ events, filter }) => [
    heading('Events'),
    element('section', {}, filterField('Text, kind or level contains', filter),
      note('The latest of the last 24 hours. Commands and refusals name principals; only the command line shows them.'),
      eventTable(events.filter(({ text, kind, level }) => `${kind} ${level} ${text}`.toLowerCase().includes(filter.toLowerCase())))),
    commands('swarmmq events --since 7d', 'swarmmq explain 10m'),
  ],

  settings: ({ overview, settings }) => [
    heading('Settings'),
    settings?.trial && trialSection(settings.trial),
    element('section', {}, note(`Cluster ${overview.cluster}. This page only reads. A default is shown where it differs.`),
      table('Settings', ['Name', 'Value', 'Default', '*Meaning'], (settings?.settings ?? []).map(setting =>
        [setting.name, setting.value, setting.default === setting.value ? '' : setting.default ?? '', prose(setting.meaning)]))),
    commands('swarmmq settings set NAME=VALUE --try 10m', 'swarmmq settings history', 'swarmmq override ls'),
  ],
};
