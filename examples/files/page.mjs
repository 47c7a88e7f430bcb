import Dashboard from '@uppy/dashboard'
import '@uppy/core/css/style.min.css'
import '@uppy/dashboard/css/style.min.css'
import { createUploader } from './uploader.mjs'

const base = 'http://127.0.0.1:7480'
const given = new URLSearchParams(location.hash.slice(1))
const ticket = given.get('ticket')
// Links and images carry their ticket in the URL, which people copy and pass on, so they get one that can only read.
const readTicket = given.get('read')

function addLink(name, id) {
  const link = document.createElement('a')
  link.href = `${base}/api/v1/files/${id}/content?ticket=${readTicket}`
  link.textContent = name
  document.querySelector('ul').appendChild(document.createElement('li')).append(link)
}

createUploader({ base, space: 'photos', ticket, onStored: addLink }).use(Dashboard, { target: '#drop', inline: true })
