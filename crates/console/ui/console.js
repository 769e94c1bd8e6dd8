// The pages of messages, which `swarmmq ui` adds to the dashboard. A message is hostile text: it only
// ever becomes the content of a text node, and its invisible characters are made visible.

import { OWN_PAGES, path, render, url } from './app.js';
import { badge, bytes, count, details, element, link, millis, note, prose, section, sentence, table } from './elements.js';
import { PAGES } from './pages.js';

const REFRESH_MS = 3_000;
const INDENT_MAX = 16;
const REASONS_SHOWN = 5;
const STATES = { delayed: 'Delayed', ready: 'Ready', leased: 'In work', retrying: 'Retrying', dead_letter: 'Dead' };
const VERBS = {
  run: { label: 'Run now', done: 'Made ready', states: ['delayed', 'retrying'] },
  retry: { label: 'Retry', done: 'Retried', states: ['dead_letter'] },
  cancel: { label: 'Cancel', done: 'Cancelled', states: ['delayed', 'ready', 'retrying'], deletes: 'for all groups, dead letters included' },
  delete: { label: 'Delete', done: 'Deleted', states: ['dead_letter'], deletes: 'for good' },
};

/** What the user has chosen on this page, and what was loaded for it. */
const fresh = () => ({
  text: '', reason: null, starts: [[0, 0]], selected: new Set(), open: null, data: null, error: null, outcome: null, isBusy: false,
});
let view = fresh();
let loads = 0;
let isLoading = false;

const isGrouped = state => !['delayed', 'dead_letter'].includes(state);
const keyOf = message => `${message.shard}/${message.offset}`;
const counted = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`;
const button = (attributes, ...text) => element('button', { type: 'button', ...attributes }, text);
const enabled = isEnabled => (isEnabled && !view.isBusy ? {} : { disabled: '' });
const controls = (...children) => element('div', { class: 'controls' }, children);

/** Escapes control codes, and what could hide or reorder text. */
const visible = text => text.replace(/(?![\n\t])[\p{Cc}\p{Bidi_Control}\u200b\u2028\u2029\ufeff]/gu,
  it => `\\u${it.charCodeAt(0).toString(16).padStart(4, '0')}`);
const hex = numbers => numbers.map(it => it.toString(16).padStart(2, '0')).join(' ');
const asText = ({ text, binary }) => (binary ? hex(binary) : visible(text));

/** Indents JSON. Its values stay as they were written: parsing would round long numbers. */
function formatted(text) {
  try { JSON.parse(text); } catch { return text; }
  let depth = 0;
  const feed = () => `\n${'  '.repeat(Math.min(depth, INDENT_MAX))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, token => {
    depth += ['{', '['].includes(token) - ['}', ']'].includes(token);
    if (['{', '[', ','].includes(token)) return token + feed();
    if (['}', ']'].includes(token)) return feed() + token;
    return token === ':' ? ': ' : token.trim();
  });
}

function time(ms) {
  const distance = millis(Math.max(1_000, Math.abs(Date.now() - ms)));
  return ms > Date.now() ? `in ${distance}` : `${distance} ago`;
}

async function call(kind, request) {
  const response = await fetch(url(`api/${kind}`), { method: 'POST', body: JSON.stringify(request) }).catch(() => null);
  const result = response?.ok ? await response.json() : {
    error: { message: '`swarmmq ui` does not respond', hint: 'if it has ended, run it again', is_unknown: kind === 'action' },
  };
  if (result?.error) throw result.error;
  return result;
}

/** A path is `messages`, and then as far as they are chosen: address, state, group, and a text to search for. */
async function fetchPage([, address, state = 'ready', named]) {
  if (!address) return call('view', { view: 'addresses', text: view.text });
  const info = await call('view', { view: 'address', address });
  const group = named ?? info.groups[0]?.name ?? null;
  const { text, reason, starts } = view;
  const of = isGrouped(state) ? group : reason?.group;
  const [list, reasons] = await Promise.all([
    call('view', { view: 'messages', address, state, group: of, text, reason: reason?.reason, from: starts.at(-1) }),
    state === 'dead_letter' && call('view', { view: 'reasons', address }),
  ].map(it => Promise.resolve(it).catch(error => ({ error }))));
  return { info, group, list, reasons };
}

async function load() {
  if (path()[0] !== 'messages') return;
  const number = ++loads;
  isLoading = true;
  const [data, error] = await fetchPage(path()).then(it => [it, null], it => [view.data, it]);
  if (number !== loads) return;
  [view.data, view.error, isLoading] = [data, error, false];
  if (!error) view.loadedAt = performance.now();
  render();
}

/** Sends a change, says what came of it, and loads the page again. */
async function act(action, describe) {
  const own = view;
  [own.isBusy, own.outcome] = [true, ['faint', 'Working…']];
  render();
  own.outcome = await call('action', { address: path()[1], ...action }).then(describe,
    error => ['error', `${failure(error)}${error.is_unknown ? ' It may have happened.' : ''}`]);
  own.selected.clear();
  own.open = null;
  await load();
  own.isBusy = false;
  render();
}

const failure = ({ message, hint }) => visible(`${sentence(message)} ${hint ? sentence(hint) : ''}`);
const problem = error => element('p', { class: 'error', role: 'alert' }, prose(failure(error)));
const tally = word => ({ done, wanted }) => (done === wanted
  ? ['good', `${word}: ${counted(done, 'message')}.`]
  : ['warning', `${word}: ${count(done)} of ${counted(wanted, 'message')}. The others have moved on, `
    + 'a consumer holds them, or their group was removed.']);

const searchForm = label => element('form', { class: 'controls', 'data-form': 'search', role: 'search' },
  element('input', { class: 'rest', name: 'text', type: 'search', 'aria-label': label, placeholder: label, maxlength: 500 }),
  element('button', {}, 'Search'));

function addressRow({ address, problem, due, delayed, dead, groups }) {
  const to = (state, number, group = '') => link(`messages/${address}/${state}${group && `/${group}`}`,
    state === 'dead_letter' && number > 0 ? badge('error', count(number)) : count(number));
  const name = () => link(`messages/${address}`, address);
  if (problem) return [[name(), badge('warning', problem)]];
  const shared = at => (at > 0 ? ['', ''] : [to('delayed', delayed), dead == null ? null : to('dead_letter', dead)]);
  if (groups.length === 0) return [[name(), null, to('ready', due), null, ...shared(0)]];
  return groups.map((it, at) => [at > 0 ? '' : name(), [it.name, it.is_paused && [' ', badge('warning', 'paused')]],
    to('ready', it.waiting, it.name), to('leased', it.leased, it.name), ...shared(at)]);
}

function foundMessage({ id, message }) {
  if (!message) return note('No message with this id is stored: it was settled or deleted, or your rules do not cover it.');
  const to = (state, group) => link(`messages/${message.address}/${state}/${group}/${id}`, STATES[state]);
  const rows = message.groups.map(({ group, state, attempts }) => [group, STATES[state] ? to(state, group) : state, attempts]);
  return [element('p', {}, 'It was sent to ', link(`messages/${message.address}`, message.address), '.'),
    table('Groups', ['Group', 'State', '#Attempts'], rows)];
}

function addressesPage({ data, error }) {
  const rows = data?.addresses?.toSorted((a, b) => (b.dead > 0) - (a.dead > 0) || a.address.localeCompare(b.address));
  return [element('h1', {}, 'Messages'), element('section', {}, searchForm('Part of an address, or the id of a message'),
    element('div', {}, error && problem(error)),
    !data && !error && note('Asking the nodes…'),
    data?.id && foundMessage(data),
    rows && table('Addresses', ['Address', 'Group', '#Waiting', '#In work', '#Delayed', '#Dead'], rows.flatMap(addressRow)),
    rows && data.count > rows.length && note(`These are the first ${rows.length} of ${count(data.count)}. Search finds the others.`))];
}

function groupBar(address, state, { info, group }) {
  const own = info.groups.find(it => it.name === group);
  if (!own) return note(group ? `It has no group ${group}.` : 'It has no group yet, and keeps its messages for the first one.');
  const choice = it => element('a', { href: `#/messages/${address}/${state}/${it.name}`, 'aria-current': it === own }, it.name);
  return controls('Group', element('div', { class: 'tabs' }, info.groups.map(choice)),
    element('span', { class: 'rest faint' }, own.is_paused && [badge('warning', 'paused'), ', '],
      `${count(own.waiting)} ready or retrying, ${counted(own.consumers, 'consumer')}`),
    button({ 'data-do': own.is_paused ? 'resume' : 'pause', ...enabled(true) }, own.is_paused ? 'Resume group' : 'Pause group'));
}

function stateTabs(address, state, { info, group }) {
  const numbers = { delayed: info.delayed, leased: info.groups.find(it => it.name === group)?.leased, dead_letter: info.dead };
  return element('div', { class: 'tabs' }, Object.entries(STATES).map(([name, label]) =>
    element('a', { href: `#/messages/${address}/${name}${group ? `/${group}` : ''}`, 'aria-current': name === state },
      label, numbers[name] != null && [' ', element('b', {}, count(numbers[name]))])));
}

function reasonList({ reasons, kinds, is_partial }) {
  const more = is_partial ? '+' : '';
  const rows = reasons.map(({ group, reason, count: number }, at) => element('li', { class: 'row' },
    element('span', { class: 'amount' }, count(number) + more),
    element('span', { class: 'rest' },
      button({ class: 'text', 'data-do': 'filter', 'data-at': at, 'aria-pressed': view.reason?.reason === reason && view.reason.group === group },
        visible(reason) || 'no reason'), element('span', { class: 'faint' }, ` in ${group}`)),
    button({ 'data-do': 'retryReason', 'data-at': at, ...enabled(true) }, `Retry all ${count(number)}${more}`)));
  const list = some => element('ul', { class: 'rows' }, some);
  return section('Reasons', list(rows.slice(0, REASONS_SHOWN)),
    rows.length > REASONS_SHOWN && details(`${count(rows.length - REASONS_SHOWN)} more`, list(rows.slice(REASONS_SHOWN))),
    kinds > rows.length && note(`These are the most frequent of ${count(kinds)} reasons.`));
}

const verbButtons = (state, attributes) => Object.entries(VERBS).filter(([, it]) => it.states.includes(state))
  .map(([verb, it]) => button({ class: it.deletes ? 'danger' : 'primary', 'data-do': 'each', 'data-verb': verb, ...attributes }, it.label));

const checkbox = (isChecked, label, attributes) =>
  button({ class: 'check', role: 'checkbox', 'aria-checked': isChecked, 'aria-label': label, ...attributes }, isChecked ? '✓' : '');

function detail(message, state) {
  const { id, since, due_at, progress, content, problem } = message;
  const date = ms => ms && `${new Date(ms).toISOString()} (${time(ms)})`;
  const facts = [
    ['Reason', progress?.dead_letter && visible(progress.dead_letter[1])], ['Group', progress?.group], ['Failed attempts', progress?.attempts],
    [state === 'dead_letter' ? 'Given up' : 'Stored', date(since)], ['Due', date(due_at)], ['Next attempt', date(progress?.retry_at)],
    ['Id', id], ['Sender', content?.sender], ['Key', content?.key && asText(content.key)], ['Priority', content?.priority],
    ...(content?.headers ?? []).map(([name, value]) => [`Header ${visible(name)}`, asText(value)]),
  ];
  const body = content?.body;
  return element('div', { class: 'detail' },
    element('dl', {}, facts.filter(([, value]) => value != null).map(([name, value]) => [element('dt', {}, name), element('dd', {}, value)])),
    problem && element('p', { class: 'warning' }, `You cannot open it. ${sentence(problem)}`),
    body && element('pre', { tabindex: 0, role: 'group', 'aria-label': 'Body' }, body.binary ? hex(body.binary) : visible(formatted(body.text))),
    body && note(bytes(body.bytes), body.binary && ', no text', body.is_cut && '; only the start is shown'),
    controls(verbButtons(state, { 'data-key': keyOf(message), ...enabled(true) })));
}

function messageRow(message, state) {
  const [key, { content, progress, due_at, since }] = [keyOf(message), message];
  const start = content ? asText({ ...content.body, text: content.body.text?.slice(0, 200) }) || '(empty)' : '(cannot be opened)';
  const next = due_at ?? progress?.retry_at;
  const about = [content?.key && `key ${asText(content.key)}`, content?.sender && `from ${content.sender}`].filter(Boolean).join(', ');
  return element('li', {},
    element('div', { class: 'row' },
      state !== 'leased' && checkbox(view.selected.has(key), 'Select', { 'data-do': 'select', 'data-key': key }),
      button({ class: 'opener', 'data-do': 'open', 'data-key': key, 'aria-expanded': view.open === key },
        element('span', { class: 'start' }, start), element('span', { class: 'faint' }, next ? `runs ${time(next)}` : time(since)),
        progress?.dead_letter ? element('span', { class: 'error' }, visible(progress.dead_letter[1])) : element('span', { class: 'faint' }, about),
        element('span', { class: 'faint' }, progress?.dead_letter ? `in ${progress.group}` : progress?.attempts > 0 && counted(progress.attempts, 'failed attempt')))),
    view.open === key && detail(message, state));
}

const chosen = () => view.data.list.messages.filter(it => view.selected.has(keyOf(it)));

function messageList(state, { messages, next, searched, unopened, named }) {
  const [number, isSearch] = [chosen().length, view.text || view.reason];
  return [
    controls(state !== 'leased' && checkbox(number > 0 && number === messages.length, 'Select all on this page', { 'data-do': 'selectAll' }),
      element('span', { class: 'rest faint' }, number ? `${number} selected` : `Page ${view.starts.length}, oldest first`,
        isSearch && `; ${count(messages.length)} of ${count(searched)} searched match`,
        view.text && unopened > 0 && [' ', badge('warning', `${count(unopened)} cannot be opened, so their content was not searched.`)]),
      isSearch && button({ 'data-do': 'clear' }, 'Show all'), verbButtons(state, enabled(number > 0))),
    element('div', {}, named && note(`The message with this name is ${named.due_at ? 'delayed'
      : named.groups.map(it => `${it.state.replace('_', ' ')} in ${it.group}`).join(', ') || 'ready'}.`)),
    element('ul', { class: 'rows' }, messages.map(it => messageRow(it, state))),
    element('div', {}, messages.length === 0 && note(next ? 'None so far. More can follow on the next page.' : 'No message is here.')),
    controls(button({ 'data-do': 'back', ...enabled(view.starts.length > 1) }, 'Previous'), button({ 'data-do': 'forth', ...enabled(next) }, 'Next')),
  ];
}

const sendForm = () => element('section', {}, details('Send a test message', element('form', { 'data-form': 'send' },
  element('p', {}, element('textarea', { name: 'body', 'aria-label': 'Body of the test message' })),
  controls(element('input', { name: 'key', placeholder: 'Key, if any', 'aria-label': 'Key' }), element('button', enabled(true), 'Send')))));

function addressPage({ data, error, outcome }, address, state) {
  const title = element('h1', {}, link('messages', 'Messages'), ` of ${address}`);
  if (!data) return [title, error ? problem(error) : note('Asking the nodes…')];
  return [
    title, element('div', {}, error && problem(error)),
    stateTabs(address, state, data), element('div', {}, isGrouped(state) && groupBar(address, state, data)),
    element('div', {}, data.reasons.reasons?.length > 0 && reasonList(data.reasons)),
    element('section', {}, searchForm('A name, an id, or text in key, headers, body or reason'), element('p', {}),
      data.list.error ? problem(data.list.error) : messageList(state, data.list)),
    sendForm(),
    element('div', { class: 'outcome', role: 'status' }, outcome && element('p', { class: outcome[0] }, prose(outcome[1]))),
  ];
}

function show(changes) {
  Object.assign(view, { starts: [[0, 0]], selected: new Set(), open: null, outcome: null }, changes);
  return load();
}

const CLICKS = {
  open: ({ key }) => { view.open = view.open === key ? null : key; },
  select: ({ key }) => view.selected.delete(key) || view.selected.add(key),
  selectAll: () => {
    const all = view.data.list.messages.map(keyOf);
    view.selected = new Set(chosen().length === all.length ? [] : all);
  },
  filter: ({ at }) => show({ reason: view.data.reasons.reasons[at] }),
  clear: () => {
    document.querySelector('[data-form=search]').reset();
    show({ reason: null, text: '' });
  },
  forth: () => view.starts.at(-1) === view.data.list.next || show({ starts: [...view.starts, view.data.list.next] }),
  back: () => show({ starts: view.starts.slice(0, -1) }),
  pause: () => act({ action: 'pause', group: view.data.group }, () => ['good', 'The group is paused.']),
  resume: () => act({ action: 'resume', group: view.data.group }, () => ['good', 'The group is resumed.']),
  each: ({ verb, key }) => {
    const rows = key ? view.data.list.messages.filter(it => keyOf(it) === key) : chosen();
    const { deletes, done } = VERBS[verb];
    if (deletes && !confirm(`Delete ${counted(rows.length, 'message')} ${deletes}?`)) return;
    const messages = rows.map(({ id, shard, offset, accepted_as }) => ({ id, shard, offset, accepted_as }));
    act({ action: 'each', verb, messages }, tally(done));
  },
  retryReason: ({ at }) => {
    const { group, reason } = view.data.reasons.reasons[at];
    if (!confirm(`Retry all dead letters of group ${group} with this reason?\n\n${visible(reason)}`)) return;
    act({ action: 'retry_reason', group, reason }, tally('Retried'));
  },
};

OWN_PAGES.messages = () => {
  const [, address, state = 'ready'] = path();
  if (view.path !== path().join('/')) view = { ...fresh(), text: path()[4] ?? '', path: path().join('/') };
  const age = performance.now() - view.loadedAt;
  document.getElementById('age').textContent = age > 2 * REFRESH_MS ? `▲ Loaded ${millis(age)} ago` : '';
  return address ? addressPage(view, address, state) : addressesPage(view);
};
const figuresOfAddress = PAGES.address;
PAGES.address = (state, name) => [figuresOfAddress(state, name), note(link(`messages/${name}`, 'Its messages'))];

document.head.append(element('link', { rel: 'stylesheet', href: 'console.css' }));
document.getElementById('pause').textContent = 'Pause updates';
document.querySelector('nav').prepend(link('messages', 'Messages'));
document.querySelector('main').addEventListener('click', ({ target }) => {
  const { dataset } = target.closest('[data-do]') ?? {};
  if (!dataset) return;
  CLICKS[dataset.do](dataset);
  render();
});
document.querySelector('main').addEventListener('submit', event => {
  event.preventDefault();
  const { text, key, body } = Object.fromEntries(new FormData(event.target));
  if (event.target.dataset.form === 'search') show({ text: text.trim() });
  else act({ action: 'send', key, body }, ({ id }) => ['good', `Stored as ${id}.`]);
});
addEventListener('hashchange', load);
setInterval(() => {
  const isPaused = document.getElementById('pause').getAttribute('aria-pressed') === 'true';
  // Nothing moves under the hands of a user who reads, selects or searches.
  const isInUse = view.open || view.selected.size > 0 || view.text || view.isBusy || document.querySelector('.rows:hover');
  if (!isPaused && !isInUse && !isLoading && !document.hidden) load();
}, REFRESH_MS);
render();
load();
