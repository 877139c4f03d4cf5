module.exports = () => new Date(0).toLocaleString("de", { timeZone: "Asia/Tokyo" });
