// Keeps the page up to date, and adds keys to it. Without this script, every page works as it was loaded.
const { address, nodes, version } = document.body.dataset
// A refused form is the answer to a POST, which cannot be loaded again.
if (location.pathname.startsWith('/do/')) history.replaceState(null, '', address)
const others = nodes.split(' ').filter(Boolean)
const live = document.querySelector('.live')
const main = document.getElementById('main')
let stream, heard, paused = false, leaving = false

// Times are in UTC until here, because the server does not know the time zone.
const clock = more => new Intl.DateTimeFormat(undefined, { hour: '2-digit', minute: '2-digit', hourCycle: 'h23', ...more })
const day = { day: 'numeric', month: 'short' }
const exact = { second: '2-digit', fractionalSecondDigits: 3 }
const [today, earlier, todayExact, earlierExact] = [{ second: '2-digit' }, day, exact, { ...day, ...exact }].map(clock)
function localTimes(root) {
  const midnight = new Date().setHours(0, 0, 0, 0)
  for (const time of root.querySelectorAll('time')) {
    const at = new Date(time.dateTime)
    // Records follow each other within milliseconds.
    const [late, early] = time.closest('.rec, .one') ? [todayExact, earlierExact] : [today, earlier]
    time.textContent = (at >= midnight ? late : early).format(at)
    time.title = at.toLocaleString()
  }
}

// On a phone, the cells of a row wrap, and each shows the heading of its column.
function labelCells(root) {
  for (const table of root.querySelectorAll('.scroll>table:has(thead):not(.show,.set)')) {
    const headings = [...table.tHead.rows[0].cells]
    table.classList.add('cards')
    for (const cell of table.querySelectorAll('td:not([colspan],.age)')) {
      const label = headings[cell.cellIndex]?.textContent
      if (label && !cell.textContent.startsWith(label + ' ')) cell.dataset.label = label
    }
  }
}

// Replaces a region. What has the focus, and how far its tables are scrolled, stay as they are.
function replace({ id, html }) {
  const old = document.getElementById(id)
  if (!old) return
  const template = document.createElement('template')
  template.innerHTML = html
  const region = template.content.firstElementChild
  localTimes(region)
  labelCells(region)
  if (region.isEqualNode(old)) return
  const focused = old.contains(document.activeElement) && place(old, document.activeElement)
  const scrolled = [...old.querySelectorAll('.scroll')].map(of => of.scrollLeft)
  const selected = row && old.contains(row) ? place(old, row) : null
  if (old.contains(getSelection().anchorNode) && !getSelection().isCollapsed) return
  old.replaceWith(region)
  region.querySelectorAll('.scroll').forEach((of, at) => { of.scrollLeft = scrolled[at] ?? 0 })
  if (focused) find(region, focused)?.focus({ preventScroll: true })
  if (selected) select(find(region, selected), false)
  showValue()
}
// The way from a region to one of its elements, by the positions of the elements on it.
function place(root, element) {
  const way = []
  for (; element !== root; element = element.parentElement) way.unshift([...element.parentElement.children].indexOf(element))
  return way
}
const find = (root, way) => way.reduce((at, index) => at?.children[index], root)

function listen() {
  stream?.close()
  if (paused || document.hidden) return
  heard = Date.now()
  stream = new EventSource('/live?page=' + encodeURIComponent(location.pathname + location.search))
  stream.addEventListener('beat', ({ data }) => {
    heard = Date.now()
    live.classList.remove('off')
    if (data !== version) location.reload()
  })
  stream.addEventListener('region', ({ data }) => replace(JSON.parse(data)))
  stream.onerror = () => leave()
}

// The node has died, or has too many streams: continue at the first one that answers.
async function leave() {
  if (leaving || paused) return
  leaving = true
  stream?.close()
  live.classList.add('off')
  const ask = url => fetch(url + '/healthz', { mode: 'no-cors', cache: 'no-store', signal: AbortSignal.timeout(1000) }).then(() => url)
  try {
    // This node first, if it is still there.
    const own = ask('').catch(() => Promise.any(others.map(ask)))
    const url = await own
    if (url) location.href = url + location.pathname + location.search
    // This node is there, but serves no more streams.
    else setTimeout(() => location.reload(), 10000)
  } catch {
    setTimeout(() => { leaving = false; leave() }, 1000)
  }
}
setInterval(() => { if (!paused && !document.hidden && Date.now() - heard > 3000) leave() }, 500)

function pause(now) {
  paused = now
  live.setAttribute('aria-pressed', paused)
  live.lastElementChild.textContent = paused ? 'Paused' : 'Live'
  paused ? stream?.close() : listen()
}
live.hidden = false
live.onclick = () => pause(!paused)
addEventListener('visibilitychange', () => document.hidden ? stream?.close() : listen())
addEventListener('pagehide', () => stream?.close())
addEventListener('pageshow', event => { if (event.persisted) listen() })

// Keys: never while somebody types, and not at all after they were turned off in the list that ? opens.
const KEYS = [['/', 'search'], ['g o', 'go to Overview'], ['g t', 'go to Topics'], ['g g', 'go to Groups'], ['g n', 'go to Nodes'], ['g e', 'go to Events'], ['g s', 'go to Security'],
  ['g f', 'go to Failover'], ['j k', 'select the next or previous row'], ['Enter', 'open the selected row'], ['Esc', 'clear the selection'], ['.', 'pause or resume updates'], ['?', 'show this list']]
const PAGES = { o: '/', t: '/topics', g: '/groups', n: '/nodes', e: '/events', f: '/failover', s: '/security' }
const ROWS = 'tbody tr, .log>li, .needs li'
let row, gone = 0
function select(next, scroll = true) {
  row?.classList.remove('at')
  row = next
  row?.classList.add('at')
  if (scroll) row?.scrollIntoView({ block: 'nearest' })
}
function step(by) {
  const rows = [...main.querySelectorAll(ROWS)].filter(of => of.querySelector('a'))
  select(rows[Math.min(rows.length - 1, Math.max(0, rows.indexOf(row) + by))])
}
function help() {
  const dialog = document.createElement('dialog')
  dialog.innerHTML = '<h2>Keyboard shortcuts</h2><dl></dl><label><input type="checkbox"> Enable keyboard shortcuts</label> <form method="dialog"><button>Close</button></form>'
  for (const [keys, what] of KEYS) {
    const [term, text] = [document.createElement('dt'), document.createElement('dd')]
    for (const key of keys.split(' ')) term.append(Object.assign(document.createElement('kbd'), { textContent: key }), ' ')
    text.textContent = what
    dialog.querySelector('dl').append(term, text)
  }
  const box = dialog.querySelector('input')
  box.checked = !localStorage.noKeys
  box.onchange = () => box.checked ? localStorage.removeItem('noKeys') : localStorage.noKeys = 1
  dialog.onclose = () => dialog.remove()
  document.body.append(dialog)
  dialog.showModal()
}
addEventListener('keydown', event => {
  const typing = event.target.closest('input, select, textarea, dialog')
  if (event.ctrlKey || event.metaKey || event.altKey) return
  if (event.key === 'Escape' && typing) return event.target.blur()
  if (typing || event.key !== '?' && localStorage.noKeys) return
  if (Date.now() - gone < 1500 && PAGES[event.key]) { location.href = PAGES[event.key]; return }
  gone = event.key === 'g' ? Date.now() : 0
  const act = {
    '/': () => document.querySelector('.find input').focus(), '?': help, '.': () => pause(!paused),
    j: () => step(1), k: () => step(-1), Escape: () => select(null),
    Enter: () => { if (row && event.target === document.body) row.querySelector('a')?.click(); else return true },
  }[event.key]
  if (act && !act()) event.preventDefault()
})

addEventListener('click', event => {
  // Buttons that change nothing on the page itself.
  const to = event.target.closest('[data-post]')
  if (to) fetch(to.dataset.post, { method: 'POST' })
  // A click anywhere on a row opens it, unless it ends the selection of a text.
  if (event.target.closest('a, button, input, label, select, .why') || !getSelection().isCollapsed) return
  const { ctrlKey, metaKey, shiftKey } = event
  const link = main.contains(event.target) && event.target.closest(ROWS)?.querySelector('a')
  if (link) link.dispatchEvent(new MouseEvent('click', { bubbles: true, cancelable: true, ctrlKey, metaKey, shiftKey }))
})

// The value of a chart under the pointer, with its time.
const tip = Object.assign(document.createElement('div'), { className: 'tip', hidden: true })
document.body.append(tip)
let pointer
function showValue() {
  const chart = pointer && document.elementFromPoint(pointer.clientX, pointer.clientY)?.closest('.ch')
  tip.hidden = !chart
  if (!chart) return
  const { left, width, top } = chart.getBoundingClientRect()
  const values = chart.dataset.values.split('|'), [from, to] = [+chart.dataset.from, +chart.dataset.to]
  const share = Math.min(1, Math.max(0, (pointer.clientX - left) / width))
  const value = values[Math.round(share * (values.length - 1))] || 'no data'
  tip.textContent = `${value} at ${today.format(from + share * (to - from))}`
  tip.style.left = `${Math.max(4, Math.min(innerWidth - tip.offsetWidth - 4, pointer.clientX - tip.offsetWidth / 2))}px`
  tip.style.top = `${top - tip.offsetHeight - 4}px`
}
for (const type of ['pointermove', 'pointerdown']) addEventListener(type, event => { pointer = event; showValue() })
addEventListener('scroll', () => { pointer = null; showValue() }, { passive: true })

localTimes(document)
labelCells(document)
listen()
