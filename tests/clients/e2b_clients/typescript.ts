// E2B's TypeScript client. Each test has the name of its counterpart in Python.

import assert from 'node:assert/strict'
import { get } from 'node:http'
import { after, test } from 'node:test'
import { setTimeout as sleep } from 'node:timers/promises'

import * as e2b from 'e2b'

const { Sandbox, Template, Volume } = e2b
const box = await Sandbox.create({ timeoutMs: 900_000, envs: { SHARED: 'a b' } })
const { commands, files, git, pty } = box
after(() => box.kill())

async function until(condition: () => Promise<boolean> | boolean): Promise<void> {
  for (let tries = 0; !(await condition()); tries++) {
    assert(tries < 300, 'timed out')
    await sleep(200)
  }
}

function visit(sandbox: e2b.Sandbox, headers: Record<string, string> = {}): Promise<number | undefined> {
  const options = { headers: { host: sandbox.getHost(8000), ...headers } }
  return new Promise((done) => get(process.env.E2B_SANDBOX_URL!, options, (answer) => done(answer.resume().statusCode)))
}

test('run', async () => {
  let errors = ''
  const options = { envs: { OWN: 'c' }, user: 'root', cwd: '/tmp', onStderr: (text: string) => void (errors += text) }
  const result = await commands.run('echo $SHARED $OWN $USER $PWD; echo é >&2', options)
  assert.deepEqual([result.stdout, errors], ['a b c root /tmp\n', 'é\n'])
})

test('run_errors', async () => {
  await assert.rejects(commands.run('exit 3'), { name: 'CommandExitError', exitCode: 3 })
  await assert.rejects(commands.run('sleep 600', { timeoutMs: 1000 }), e2b.TimeoutError)
  await assert.rejects(commands.run('true', { user: 'missing' }), e2b.AuthenticationError)
  await assert.rejects(commands.run('true', { cwd: '/missing' }), e2b.InvalidArgumentError)
})

test('background', async () => {
  const started = await commands.run('cat', { background: true, stdin: true })
  await started.disconnect()
  assert((await commands.list()).some((one) => one.pid === started.pid))
  const again = await commands.connect(started.pid)
  await commands.sendStdin(started.pid, 'hello')
  await commands.closeStdin(started.pid)
  assert.equal((await again.wait()).stdout, 'hello')
  assert(!(await commands.kill(started.pid)))
  await assert.rejects(commands.connect(started.pid), e2b.NotFoundError)
  const sleeper = await commands.run('sleep 600', { background: true })
  assert(await sleeper.kill())
  await assert.rejects(sleeper.wait(), e2b.CommandExitError)
})

test('pty', async () => {
  let output = ''
  const options = { cols: 80, rows: 24, onData: (data: Uint8Array) => void (output += Buffer.from(data)) }
  const first = await pty.create(options)
  await first.disconnect()
  const again = await pty.connect(first.pid, options)
  await pty.resize(first.pid, { cols: 101, rows: 31 })
  await pty.sendInput(first.pid, Buffer.from('stty size; exit\n'))
  await again.wait()
  assert.match(output, /31 101/)
  assert(await pty.kill((await pty.create(options)).pid))
})

test('git', async () => {
  await git.init('/tmp/origin', { bare: true, initialBranch: 'main' })
  await git.clone('/tmp/origin', { path: '/tmp/work' })
  await files.write('/tmp/work/note', 'one')
  assert(!(await git.status('/tmp/work')).isClean)
  await git.add('/tmp/work')
  await git.commit('/tmp/work', 'first', { authorName: 'Ann', authorEmail: 'ann@example.com' })
  await git.push('/tmp/work', { remote: 'origin', branch: 'main' })
  await git.pull('/tmp/work')
  assert.deepEqual((await git.branches('/tmp/work')).branches, ['main'])
})

test('read_write', async () => {
  const large = 'grüß'.repeat(200_000)
  await files.write('a', new Blob([large]).stream(), { gzip: true, metadata: { kind: 'note' } })
  assert.deepEqual((await files.getInfo('a')).metadata, { kind: 'note' })
  assert.equal(await new Response(await files.read('a', { format: 'stream' })).text(), large)
  await files.writeFiles([{ path: 'new/ä', data: large }, { path: 'new/empty', data: '' }])
  assert.equal(await (await files.read('new/ä', { format: 'blob' })).text(), large)
  assert.equal(Buffer.from(await files.read('new/ä', { format: 'bytes' })).toString(), large)
  assert.equal(await files.read('new/empty'), '')
})

test('entries', async () => {
  assert((await files.makeDir('tree/sub')) && !(await files.makeDir('tree/sub')))
  await files.write('file', '12345')
  assert.equal((await files.rename('file', 'tree/sub/moved')).size, 5)
  assert.equal((await files.getInfo('tree')).type, e2b.FileType.DIR)
  assert.deepEqual((await files.list('tree', { depth: 2 })).map((one) => one.name), ['sub', 'moved'])
  await files.remove('tree')
  assert(!(await files.exists('tree')))
})

test('file_errors', async () => {
  await assert.rejects(files.read('/missing'), e2b.FileNotFoundError)
  await assert.rejects(files.list('/missing'), e2b.FileNotFoundError)
  await assert.rejects(files.read('/tmp'), e2b.InvalidArgumentError)
  await commands.run('mount -t tmpfs -o size=4k none /mnt', { user: 'root' })
  await assert.rejects(files.write('/mnt/large', 'x'.repeat(20_000_000)), e2b.NotEnoughSpaceError)
})

test('watch', async () => {
  const events: string[] = []
  await files.makeDir('watched/sub')
  const handle = await files.watchDir('watched', (one) => void events.push(`${one.type} ${one.name}`), { recursive: true })
  await files.write('watched/sub/a', 'x')
  await until(() => events.includes('write sub/a'))
  await handle.stop()
})

test('signed_urls', async () => {
  const body = new FormData()
  body.append('file', 'signed')
  assert((await fetch(await box.uploadUrl('s', { useSignatureExpiration: 600 }), { method: 'POST', body })).ok)
  assert.equal(await (await fetch(await box.downloadUrl('s'))).text(), 'signed')
  assert.equal((await fetch(await box.downloadUrl('s', { useSignatureExpiration: -10 }))).status, 401)
})

test('create', async () => {
  const sandbox = await Sandbox.connect((await Sandbox.create('base', { metadata: { job: '1' } })).sandboxId)
  assert.deepEqual((await sandbox.getInfo()).metadata, { job: '1' })
  assert((await sandbox.isRunning()) && (await Sandbox.kill(sandbox.sandboxId)) && !(await sandbox.isRunning()))
  await assert.rejects(sandbox.connect(), e2b.SandboxNotFoundError)
  await assert.rejects(sandbox.commands.run('true'), e2b.SandboxNotRunningError)
  await assert.rejects(Sandbox.create({ apiKey: 'e2b_0000' }), e2b.AuthenticationError)
})

test('fork', async () => {
  const metadata = { 'a &=%ü': `${Date.now()} +&` }
  const parent = await Sandbox.create({ metadata })
  await parent.files.write('note', 'kept')
  const [child] = (await parent.fork()) as e2b.Sandbox[]
  assert.equal(await child.files.read('note'), 'kept')
  const pages = Sandbox.list({ query: { metadata, state: ['running', 'paused'] }, limit: 1 })
  for (const one of [child, parent]) {
    assert.equal((await pages.nextItems())[0].sandboxId, one.sandboxId)
    await one.kill()
  }
  assert(!pages.hasNext)
})

test('timeout', async () => {
  const sandbox = await Sandbox.create()
  await sandbox.setTimeout(3000)
  await until(async () => !(await sandbox.isRunning()))
})

test('pause', async () => {
  await files.write('/run/note', 'kept')
  assert((await box.pause()) && !(await box.betaPause()) && !(await box.isRunning()))
  assert.equal(await (await box.connect()).files.read('/run/note'), 'kept')
})

test('lifecycle', async () => {
  const sandbox = await Sandbox.create({ timeoutMs: 1000, lifecycle: { onTimeout: 'pause', autoResume: true } })
  await until(async () => (await sandbox.getInfo()).state === 'paused')
  await sandbox.setTimeout(300_000)
  assert.equal((await sandbox.commands.run('echo awake')).stdout, 'awake\n')
  await sandbox.kill()
})

test('snapshots', async () => {
  const snapshot = await box.createSnapshot()
  assert.deepEqual(await box.listSnapshots().nextItems(), [snapshot])
  assert((await Template.exists(snapshot.snapshotId)) && (await Sandbox.deleteSnapshot(snapshot.snapshotId)))
})

test('metrics', async () => {
  const [sample] = await box.getMetrics()
  assert(0 < sample.memUsed && sample.memUsed < sample.memTotal)
})

test('hosts', async () => {
  const closed = await Sandbox.create({ network: { allowPublicTraffic: false } })
  const token = { 'e2b-traffic-access-token': closed.trafficAccessToken! }
  assert.deepEqual([await visit(box), await visit(closed), await visit(closed, token)], [200, 403, 200])
  await closed.kill()
})

test('network', async () => {
  const closed = await Sandbox.create({ allowInternetAccess: false })
  assert.equal((await closed.getInfo()).allowInternetAccess, false)
  await closed.updateNetwork({ denyOut: ['192.0.2.0/24'] })
  assert.deepEqual((await closed.getInfo()).network?.denyOut, ['192.0.2.0/24'])
  await closed.kill()
})

test('volumes', async () => {
  const { volumeId, domain } = await Volume.create('ts-listed')
  assert.equal(domain, `localhost:${new URL(process.env.E2B_API_URL!).port}`)
  assert.equal((await Volume.connect(volumeId)).domain, domain)
  assert.equal((await Volume.getInfo(volumeId)).name, 'ts-listed')
  assert((await Volume.list()).some((one) => one.volumeId === volumeId))
  assert.deepEqual([await Volume.destroy(volumeId), await Volume.destroy(volumeId)], [true, false])
})

test('volume_files', async () => {
  const volume = await Volume.create('ts-files')
  await volume.makeDir('/a/b', { force: true })
  for (const text of ['', 'é'.repeat(1 << 20)]) {
    await volume.writeFile('/a/b/file', new Blob([text]).stream(), { force: true })
    assert.equal(await volume.readFile('/a/b/file'), text)
  }

  await volume.updateMetadata('/a/b/file', { uid: 7 })
  assert.equal((await volume.getInfo('/a/b/file')).uid, 7)
  assert.deepEqual((await volume.list('/a', { depth: 2 })).map((entry) => entry.name), ['b', 'file'])
  await volume.remove('/a')
  assert(!(await volume.exists('/a')))
  await Volume.destroy(volume.volumeId)
})

test('volume_mounts', async () => {
  const volume = await Volume.create('ts-mounted')
  const sandbox = await Sandbox.create({ volumeMounts: { '/work': volume } })
  await sandbox.files.write('/work/result', 'kept')
  await sandbox.kill()
  assert.equal(await volume.readFile('/result'), 'kept')
  await Volume.destroy(volume.volumeId)
})
