import Dashboard from '@uppy/dashboard'
import '@uppy/core/css/style.min.css'
import '@uppy/dashboard/css/style.min.css'
import { createUploader } from './uploader.mjs'

const fromBackend = async (path) => (await fetch(path)).json()

// People copy links and pass them on, so each link and image has a signed URL that can read only that file.
function listItem({ name, url, thumbnail }) {
  const link = document.createElement('a')
  link.href = url
  link.textContent = name
  if (thumbnail) link.prepend(Object.assign(new Image(), { src: thumbnail, alt: '' }))

  const item = document.createElement('li')
  item.append(link)
  return item
}

let refresh
async function showGallery() {
  const files = await fromBackend('gallery')
  document.querySelector('#gallery').replaceChildren(...files.filter((file) => file.state === 'ready').map(listItem))

  // Poll until the thumbnails exist. Signed URLs are stable, so the browser takes the other images from its cache.
  clearTimeout(refresh)
  if (files.some((file) => file.state === 'processing')) refresh = setTimeout(showGallery, 1000)
}

createUploader({ ...(await fromBackend('upload-settings')), onStored: showGallery }).use(Dashboard, { target: '#drop', inline: true })
await showGallery()
