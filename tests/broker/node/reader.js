// Prints the records of partitions with KafkaJS until it is killed. ../readers/__init__.py describes the arguments.
// KafkaJS reads only in a group, so it starts at the committed offsets of the group with its client id.
const { CompressionCodecs, CompressionTypes, Kafka, logLevel } = require("kafkajs");

const decoders = {
  [CompressionTypes.Snappy]: require("snappyjs").uncompress,
  [CompressionTypes.LZ4]: require("lz4js").decompress,
  [CompressionTypes.ZSTD]: require("fzstd").decompress,
};
for (const [type, decode] of Object.entries(decoders)) {
  CompressionCodecs[type] = () => ({ decompress: async (data) => Buffer.from(decode(data)) });
}

function checksum(data) {
  let crc = ~0;
  for (const byte of data ?? []) {
    crc ^= byte;
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0xedb88320 : 0);
  }
  return ~crc >>> 0;
}

async function main(servers, clientId, maxBytes, ...starts) {
  const patience = 600_000; // on a busy machine, a lost session would repeat records
  const kafka = new Kafka({ brokers: [servers], clientId, connectionTimeout: patience, logLevel: logLevel.WARN });
  const maxBytesPerPartition = Number(maxBytes) || undefined;
  const consumer = kafka.consumer({ groupId: clientId, sessionTimeout: patience, maxBytesPerPartition });
  await consumer.connect();
  await consumer.subscribe({ topics: [...new Set(starts.map((start) => start.split(":")[0]))] });
  await consumer.run({
    eachMessage: async ({ topic, partition, message: { offset, key, value } }) =>
      console.log(`record ${topic} ${partition} ${offset} ${checksum(key)} ${checksum(value)}`),
  });
}

main(...process.argv.slice(2));
