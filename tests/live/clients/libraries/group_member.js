// The KafkaJS counterpart of group_member.py: node group_member.js BOOTSTRAP NAME

const { Kafka, logLevel } = require(`${process.env.LIVE_NODE_MODULES}/kafkajs`)

const [bootstrap, topic] = process.argv.slice(2)
// The connection timeout also limits the first request, and its default is 1 s.
const kafka = new Kafka({ brokers: [bootstrap], logLevel: logLevel.NOTHING, connectionTimeout: 30000 })
const consumer = kafka.consumer({ groupId: topic, sessionTimeout: 15000, heartbeatInterval: 500, maxWaitTimeInMs: 500 })
const say = (...event) => console.log(JSON.stringify(event))

async function main() {
  const positions = new Map()
  let assigned = []
  consumer.on(consumer.events.GROUP_JOIN, ({ payload }) => {
    assigned = payload.memberAssignment[topic] || []
    say('polled', assigned, [])
  })
  const eachMessage = async ({ partition, message }) => {
    positions.set(partition, { topic, partition, offset: String(Number(message.offset) + 1) })
    say('polled', assigned, [[partition, Number(message.offset)]])
  }
  await consumer.connect()
  await consumer.subscribe({ topic, fromBeginning: true })
  await consumer.run({ autoCommit: false, eachMessage })
  const actions = {
    seek: () => consumer.seek({ topic, partition: 0, offset: '2' }),
    pause: async () => {
      consumer.pause([{ topic, partitions: [0] }])
      // A fetch that is already in flight still includes the partition.
      await new Promise((resolve) => consumer.on(consumer.events.FETCH_START, resolve))
    },
    resume: () => consumer.resume([{ topic, partitions: [0] }]),
    commit: () => consumer.commitOffsets([...positions.values()]),
    'commit-async': () => void actions.commit(),
  }
  for await (const command of require('readline').createInterface({ input: process.stdin })) {
    await actions[command]()
    say('done')
  }
  await consumer.disconnect()
  process.exit(0)
}

main()
