// Builds and updates elements, and formats values. Data only ever becomes text or an attribute.

const SVG_TAGS = new Set(['svg', 'line', 'circle', 'text', 'path', 'title', 'svg:a']);
export const SYMBOLS = { good: '✓', warning: '▲', error: '✕', faint: '○' };

/** An element. Children may be nested lists; `false`, `null` and `undefined` are left out. */
export function element(tag, attributes, ...children) {
  const made = SVG_TAGS.has(tag)
    ? document.createElementNS('http://www.w3.org/2000/svg', tag.replace('svg:', ''))
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...children.flat(Infinity).filter(child => child !== false && child != null));
  return made;
}

/** Makes the children of `shown` equal to those of `wanted`. Focus, selection and open details stay. */
export function update(shown, wanted) {
  const children = [...wanted.childNodes];
  children.forEach((child, at) => {
    const old = shown.childNodes[at];
    if (!old) shown.append(child);
    else if (old.nodeName !== child.nodeName) old.replaceWith(child);
    else if (old.isEqualNode(child)) return;
    else if (child.nodeType === Node.TEXT_NODE) old.data = child.data;
    else {
      for (const name of old.getAttributeNames()) {
        if (name !== 'open' && !child.hasAttribute(name)) old.removeAttribute(name);
      }
      for (const { name, value } of child.attributes) {
        if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      }
      update(old, child);
    }
  });
  while (shown.childNodes.length > children.length) shown.lastChild.remove();
}

export const link = (path, ...text) => element('a', { href: `#/${path}` }, text);
export const note = (...text) => element('p', { class: 'faint' }, text);
export const section = (title, ...body) => element('section', {}, element('h2', {}, title), body);
export const details = (title, body) => element('details', {}, element('summary', {}, title), body);
export const badge = (level, text) =>
  element('span', { class: level }, element('span', { 'aria-hidden': true }, `${SYMBOLS[level]} `), text);
export const figures = pairs => element('dl', { class: 'figures' },
  pairs.map(([name, value]) => element('div', {}, element('dt', {}, name), element('dd', {}, value))));
export const command = text => element('p', {}, element('code', {}, text), ' ',
  element('button', { 'data-copy': text, 'aria-label': `Copy ${text}` }, 'Copy'));

/** Text in which `backticks` mark commands. */
export const prose = text => text.split('`').map((part, at) => (at % 2 ? element('code', {}, part) : part));

/** A table. A column that begins with `#` has numbers, one with `*` has sentences. */
export function table(title, columns, rows) {
  if (rows.length === 0) return note(`${title}: none.`);
  const kind = at => ({ class: { '#': 'number', '*': 'words' }[columns[at][0]] ?? '' });
  const head = columns.map((name, at) => element('th', { scope: 'col', ...kind(at) }, name.replace(/^[#*]/, '')));
  const body = rows.map(row => element('tr', {}, columns.map((_, at) => element('td', kind(at), row[at] ?? '–'))));
  return element('div', { class: 'scrolls', tabindex: 0, role: 'group', 'aria-label': title },
    element('table', {}, element('caption', { class: 'unseen' }, title),
      element('thead', {}, element('tr', {}, head)), element('tbody', {}, body)));
}

const NUMBER = new Intl.NumberFormat('en');
export const count = value => NUMBER.format(value < 10 ? Math.round(value * 10) / 10 : Math.round(value));

function scaled(value, units) {
  if (value == null) return '–';
  const [unit, size] = Object.entries(units).findLast(([, size], at) => at === 0 || value >= 2 * size);
  return `${count(value / size)} ${unit}`;
}

export const micros = us => scaled(us, { ms: 1e3, s: 1e6, min: 6e7, h: 36e8, days: 864e8 });
export const millis = ms => micros(ms ? ms * 1e3 : null);
export const bytes = value => scaled(value, { B: 1, KiB: 2 ** 10, MiB: 2 ** 20, GiB: 2 ** 30 });
export const clock = ms => new Date(ms).toISOString().slice(11, 19);
export const sentence = text => `${text[0].toUpperCase()}${text.slice(1)}.`;
