import Dashboard from '@uppy/dashboard'
import '@uppy/core/css/style.min.css'
import '@uppy/dashboard/css/style.min.css'
import { createUploader } from './uploader.mjs'

const base = 'http://127.0.0.1:7480'
const ticket = new URLSearchParams(location.hash.slice(1)).get('ticket')

function addLink(name, id) {
  const link = document.createElement('a')
  link.href = `${base}/api/v1/files/${id}/content?ticket=${ticket}`
  link.textContent = name
  document.querySelector('ul').appendChild(document.createElement('li')).append(link)
}

createUploader({ base, space: 'photos', ticket, onStored: addLink }).use(Dashboard, { target: '#drop', inline: true })
