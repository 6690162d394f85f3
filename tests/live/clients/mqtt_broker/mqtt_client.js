// MQTT.js with its default options, for mqtt_peers.py: node mqtt_client.js PORT

const { deepStrictEqual } = require('assert')
const { on } = require('events')
const mqtt = require(`${process.env.LIVE_NODE_MODULES}/mqtt`)

async function main() {
  const client = await mqtt.connectAsync(`mqtt://127.0.0.1:${process.argv[2]}`)
  // It would hide a lost connection by making another.
  client.on('reconnect', () => {
    throw new Error('the broker has closed the connection')
  })
  const messages = on(client, 'message')
  async function expect(...expected) {
    const [topic, payload, { qos, retain }] = (await messages.next()).value
    deepStrictEqual([topic, payload.toString(), qos, retain], expected)
  }

  await client.subscribeAsync('js/#', { qos: 2 })
  for (const qos of [0, 1, 2]) {
    await client.publishAsync('js/küche', `${qos} °C`, { qos, retain: qos === 2 })
    await expect('js/küche', `${qos} °C`, qos, false)
  }
  await client.unsubscribeAsync('js/#')
  await client.subscribeAsync('js/+')
  await expect('js/küche', '2 °C', 0, true)
  await client.endAsync()
  console.log('done')
}

main()
