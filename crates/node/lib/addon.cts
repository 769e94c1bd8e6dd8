/**
 * Finds the native module of this platform.
 *
 * It is CommonJS, and each path is spelled out within a `try`, because that is what bundlers can
 * follow: they copy the files that exist, and pass over the others.
 */

type Attempt = { addon: unknown } | { error: unknown };

function load(platform: string): Attempt {
  try {
    switch (platform) {
      case "linux-x64-gnu":
        return { addon: require("../native/linux-x64-gnu.node") };
      case "linux-x64-musl":
        return { addon: require("../native/linux-x64-musl.node") };
      case "linux-arm64-gnu":
        return { addon: require("../native/linux-arm64-gnu.node") };
      case "linux-arm64-musl":
        return { addon: require("../native/linux-arm64-musl.node") };
      case "darwin-arm64":
        return { addon: require("../native/darwin-arm64.node") };
      case "darwin-x64":
        return { addon: require("../native/darwin-x64.node") };
      default:
        return { error: "SwarmMQ runs on Linux and macOS, on x64 and arm64" };
    }
  } catch (error) {
    return { error };
  }
}

module.exports = { load };
