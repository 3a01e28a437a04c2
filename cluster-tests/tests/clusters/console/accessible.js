// Lists what people with poor sight or without a mouse would stumble over (console U7).
(() => {
  const found = []
  const name = element => `${element.tagName.toLowerCase()} "${element.textContent.trim().slice(0, 40)}"`
  const channels = color => color.match(/[\d.]+/g).map(Number)
  const light = ([r, g, b]) => [r, g, b].map(value => value / 255)
    .map(value => value <= .03928 ? value / 12.92 : ((value + .055) / 1.055) ** 2.4)
    .reduce((sum, value, at) => sum + value * [.2126, .7152, .0722][at], 0)
  const behind = element => {
    for (let at = element; at; at = at.parentElement) {
      const color = channels(getComputedStyle(at).backgroundColor)
      if (color[3] !== 0) return color
    }
    return [255, 255, 255]
  }
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT)
  while (texts.nextNode()) {
    const element = texts.currentNode.parentElement
    const box = element.getBoundingClientRect()
    if (!texts.currentNode.data.trim() || element.closest('script, svg, .skip') || !box.width || !element.checkVisibility()) continue
    const [text, ground] = [channels(getComputedStyle(element).color), behind(element)].map(light).sort((a, b) => b - a)
    const contrast = (text + .05) / (ground + .05)
    if (contrast < 4.5) found.push(`contrast ${contrast.toFixed(1)}: ${name(element)}`)
  }
  for (const control of document.querySelectorAll('a, button, input:not([type=hidden]), select')) {
    const label = control.ariaLabel || control.textContent.trim() || control.labels?.[0]?.textContent.trim()
    if (!label) found.push(`no name: ${control.outerHTML.slice(0, 120)}`)
    if (control.tabIndex < 0) found.push(`out of reach of the keyboard: ${name(control)}`)
  }
  for (const picture of document.querySelectorAll('svg')) {
    if (!picture.ariaLabel && picture.ariaHidden !== 'true') found.push(`no words for a picture: ${picture.outerHTML.slice(0, 120)}`)
  }
  if (document.documentElement.scrollWidth > innerWidth) found.push(`the page is ${document.documentElement.scrollWidth} wide, the window ${innerWidth}`)
  // On a phone, nothing indicates that a table or the navigation bar continues beyond the edge.
  for (const part of innerWidth <= 600 ? document.querySelectorAll('.scroll, nav, .panel') : []) {
    if (part.scrollWidth > part.clientWidth) found.push(`cut off at the right: ${name(part)}`)
  }
  if (document.querySelectorAll('h1').length !== 1) found.push('there is not one heading')
  return [...new Set(found)]
})()
