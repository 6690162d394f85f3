// KafkaJS for security.py, which describes the lines on standard input and output.

const { readFileSync } = require('fs')
const { createInterface } = require('readline')
const { Kafka, logLevel } = require(`${process.env.LIVE_NODE_MODULES}/kafkajs`)

async function writeAndRead([bootstrap, protocol, mechanism, username, password, certificate, topic]) {
  const own = certificate ? readFileSync(certificate) : undefined
  const kafka = new Kafka({
    brokers: [bootstrap],
    logLevel: logLevel.NOTHING,
    connectionTimeout: 30000,
    ssl: protocol.endsWith('SSL') && { ca: readFileSync('ca.crt'), cert: own, key: own },
    sasl: mechanism && { mechanism, username, password, oauthBearerProvider: async () => ({ value: password }) },
  })
  const [producer, consumer] = [kafka.producer(), kafka.consumer({ groupId: topic, maxWaitTimeInMs: 100 })]
  try {
    await producer.connect()
    await producer.send({ topic, messages: [{ value: 'record' }] })
    await consumer.subscribe({ topic, fromBeginning: true })
    const value = await new Promise((resolve, reject) => {
      consumer.on(consumer.events.CRASH, ({ payload }) => payload.restart || reject(payload.error))
      consumer.run({ eachMessage: async ({ message }) => resolve(`${message.value}`) })
    })
    return value === 'record' ? 'ok' : value
  } finally {
    await Promise.all([producer.disconnect(), consumer.disconnect()])
  }
}

createInterface({ input: process.stdin }).on('line', async (line) => {
  console.log(await writeAndRead(line.split('\t')).catch((why) => `${why}`.replace(/\s+/g, ' ')))
})
