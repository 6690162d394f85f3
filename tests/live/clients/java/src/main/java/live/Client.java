package live;

/** Kafka's own client: records, administration, groups, share groups, transactions and Streams. Its argument is HOST:PORT. */
final class Client {
    private Client() {}

    public static void main(String[] arguments) throws InterruptedException {
        var checks = new Checks("java");
        var cluster = new Cluster(arguments[0], "java");
        checks.add("Kafka Streams counts words with exactly_once_v2", () -> WordCount.check(cluster));
        new TransactionChecks(cluster, 2).addTo(checks);
        for (var protocol : GroupChecks.PROTOCOLS) {
            new GroupChecks(cluster, protocol).addTo(checks);
        }
        new ShareChecks(cluster).addTo(checks);
        new AdminChecks(cluster).addTo(checks);
        new SettingChecks(cluster).addTo(checks);
        new RecordChecks(cluster).addTo(checks);
        // Most of them wait most of the time.
        checks.run(12);
    }
}
