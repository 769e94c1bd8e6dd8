// Receives the node's snapshots, keeps the state, and shows the page that the address bar names.

import { SPAN_MS } from './charts.js';
import { element, millis, update } from './elements.js';
import { PAGES, headline } from './pages.js';

/** A snapshot comes every second. Without one for this long, the page says that it is old. */
const SILENCE_MS = 3_500;
const TREND_PAUSE_MS = 5_000;

/** Pages that need no snapshot, by name. `swarmmq ui` adds its own. */
export const OWN_PAGES = {};

const main = document.querySelector('main');
const byId = id => document.getElementById(id);
// `location.hash` changes before its event comes. In between, all state is still of the old page.
let shownHash = location.hash;
export const path = () => shownHash.slice(2).split('/');
// Without the user and password that the page's own address may have: requests refuse those.
export const url = name => new URL(name, location.origin + location.pathname);

const state = { overview: null, series: [], live: [], events: [], filter: '', found: null, minutes: 15, trend: null };
let stream = null;
let receivedAt = performance.now();
let connectedAt = 0;
let isPaused = false;
let isSearching = false;
let trendAsked = { query: null, at: 0 };
let waitingFor = '';

function connect() {
  stream?.close();
  // Browsers allow six connections to a host, so a hidden tab gives up its own.
  if (isPaused || document.hidden) return;
  connectedAt = performance.now();
  stream = new EventSource(url('api/stream'));
  const on = (name, take) => stream.addEventListener(name, ({ data }) => {
    take(JSON.parse(data));
    render();
  });
  on('overview', overview => {
    [state.overview, receivedAt, waitingFor] = [overview, performance.now(), ''];
    const kept = state.live.filter(([time]) => time > overview.time_ms - 20_000 && time < overview.time_ms);
    state.live = [...kept, [overview.time_ms, overview.rates]];
  });
  on('series', series => { state.series = series; });
  on('placement', placement => { state.placement = placement; });
  on('settings', settings => { state.settings = settings; });
  on('events', events => { state.events = events; });
  on('waiting', reason => { waitingFor = reason; });
}

/** What the current page needs beyond the snapshot. */
function query() {
  const [page, name = ''] = path();
  if (page === 'address' || page === 'group') return `address=${encodeURIComponent(name)}`;
  return page === 'addresses' && state.filter ? `search=${encodeURIComponent(state.filter.trim())}` : null;
}

async function search() {
  const wanted = query();
  if (!wanted || isSearching || document.hidden || (isPaused && state.found)) return;
  isSearching = true;
  // After a failure the previous result stays, and the page shows its age.
  const found = await fetch(url(`api/overview?${wanted}`), { signal: AbortSignal.timeout(SILENCE_MS) })
    .then(response => (response.ok ? response.json() : null)).catch(() => null);
  isSearching = false;
  if (found && wanted === query()) state.found = { ...found, at: performance.now() };
  render();
}

/** Asks for the trend of the address of this page, unless that was done in the last seconds. */
async function follow() {
  const [page, name = ''] = path();
  const query = `address=${encodeURIComponent(name)}&minutes=${state.minutes}`;
  const isRecent = trendAsked.query === query && (isPaused || performance.now() - trendAsked.at < TREND_PAUSE_MS);
  if (!['address', 'group'].includes(page) || isRecent || document.hidden) return;
  trendAsked = { query, at: performance.now() };
  // After a failure the previous result stays. Its axis shows how old it is.
  const trend = await fetch(url(`api/trend?${query}`)).then(it => (it.ok ? it.json() : null)).catch(() => null);
  if (trend && trendAsked.query === query) state.trend = trend;
  render();
}

function notice(age) {
  if (isPaused) return 'Paused. The figures below do not change.';
  if (waitingFor) return `${waitingFor}.`;
  return age > SILENCE_MS && 'This node does not respond, or has too many viewers. Anything below is old. '
    + 'Every other node has this page too.';
}

export function render() {
  const [{ overview, series, live, found }, [page, ...parts]] = [state, path()];
  const age = performance.now() - receivedAt;
  const isOwn = Object.hasOwn(OWN_PAGES, page);
  const warning = (!isOwn || isPaused) && notice(age);
  let body = isOwn ? OWN_PAGES[page](...parts) : element('h1', {}, 'Connecting…');
  if (overview && !isOwn) {
    // The latest interval may lack some nodes.
    const past = series.filter(([time]) => time > overview.time_ms - SPAN_MS && time < overview.time_ms - 2_000);
    state.points = [...past, ...live.filter(([time]) => time > (past.at(-1)?.[0] ?? 0))];
    if (found) found.age_ms = performance.now() - found.at;
    body = Object.hasOwn(PAGES, page) ? PAGES[page](state, ...parts) : element('h1', {}, 'No such page');
    byId('age').textContent = `As node ${overview.node} sees it, ${age < 2_000 ? 'live' : `${millis(age)} ago`}`;
  }
  update(main, element('main', {}, element('div', {}, warning && element('p', { class: 'notice' }, warning)), body));
  const announcement = warning || (overview ? headline(overview) : '');
  if (byId('announcement').textContent !== announcement) byId('announcement').textContent = announcement;
  document.title = `${warning ? '(old) ' : ''}${main.querySelector('h1').textContent} – SwarmMQ`;
  for (const link of document.querySelectorAll('nav a')) {
    link.setAttribute('aria-current', link.hash === `#/${page}` ? 'page' : 'false');
  }
}

function setDark(isDark) {
  byId('dark').setAttribute('aria-pressed', isDark);
  document.documentElement.style.colorScheme = isDark ? 'dark' : 'light';
}

byId('dark').addEventListener('click', ({ target }) => {
  localStorage.dark = target.getAttribute('aria-pressed') !== 'true';
  setDark(localStorage.dark === 'true');
});
byId('pause').addEventListener('click', ({ target }) => {
  isPaused = !isPaused;
  target.setAttribute('aria-pressed', isPaused);
  connect();
  if (isPaused) render();
});
main.addEventListener('click', ({ target }) => {
  if (target.dataset.minutes) {
    [state.minutes, state.trend, trendAsked.query] = [Number(target.dataset.minutes), null, null];
    render();
    follow();
  }
  if (!target.dataset.copy) return;
  // `navigator.clipboard` does not exist on plain HTTP.
  getSelection().selectAllChildren(target.previousElementSibling);
  target.textContent = document.execCommand('copy') ? 'Copied' : 'Selected';
});
main.addEventListener('input', ({ target }) => {
  if (target.form) return;
  [state.filter, state.found] = [target.value, null];
  render();
});
addEventListener('hashchange', () => {
  shownHash = location.hash;
  [state.filter, state.found, state.trend, trendAsked.query] = ['', null, null, null];
  main.replaceChildren();
  render();
  main.focus();
  scrollTo(0, 0);
  search();
  follow();
});
document.addEventListener('visibilitychange', connect);
setInterval(() => {
  const now = performance.now();
  if (now - Math.max(receivedAt, connectedAt) > SILENCE_MS) connect();
  if (now - receivedAt > 1_500) render();
  search();
  follow();
}, 1_000);

setDark(localStorage.dark ? localStorage.dark === 'true' : matchMedia('(prefers-color-scheme: dark)').matches);
connect();
search();
follow();
