// Usage: node clients.mjs HTTP_URL GRPC_PORT SELECTOR
// Reads one question in JSON from each line of standard input, and writes the answer of the named provider.
import { createInterface } from 'node:readline';
import { FlagdProvider } from '@openfeature/flagd-provider';
import { OFREPProvider } from '@openfeature/ofrep-provider';
import { OpenFeature } from '@openfeature/server-sdk';

const [baseUrl, port, selector] = process.argv.slice(2);
const flagd = { host: '127.0.0.1', port: Number(port), selector, deadlineMs: 30000 }; // the machine may be busy

await OpenFeature.setProviderAndWait('ofrep', new OFREPProvider({ baseUrl, headers: [['Flagd-Selector', selector]] }));
await OpenFeature.setProviderAndWait('rpc', new FlagdProvider(flagd));
await OpenFeature.setProviderAndWait('in-process', new FlagdProvider({ ...flagd, resolverType: 'in-process' }));

const methods = { boolean: 'getBooleanDetails', string: 'getStringDetails', number: 'getNumberDetails', object: 'getObjectDetails' };
for await (const line of createInterface({ input: process.stdin })) {
  const { mode, flag, fallback, user } = JSON.parse(line);
  const details = await OpenFeature.getClient(mode)[methods[typeof fallback]](flag, fallback, { targetingKey: user });
  console.log(JSON.stringify({ value: JSON.stringify(details.value), code: details.errorCode }));
}
process.exit();
